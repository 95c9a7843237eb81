"""An idle connection carries traffic, which never disturbs its user."""

import asyncio

import pytest
from pydantic import SecretStr

from tests.servers.proxy import Direction, Proxy
from tests.waiting import eventually
from walferry_base.postgres import Target, connect
from walferry_base.postgres.connection import configured

pytestmark = pytest.mark.postgres


@pytest.fixture(params=["direct", "pooled"])
async def line(request, source_of, monkeypatch):
    monkeypatch.setattr("walferry_base.postgres.connection.PING_AFTER_S", 0.02)
    source = await source_of("18")
    async with Proxy(*source.host_and_port) as proxy:
        dsn = SecretStr(source.dsn_through(proxy))
        target = Target(dsn=dsn, may_be_pooled=request.param == "pooled")
        async with await connect(target) as connection:
            yield proxy, connection


async def hold_a_ping(proxy, connection):
    proxy.stall(*Direction)
    await eventually(connection.lock.locked, what="a ping is in flight")


async def test_statements_during_a_ping_keep_their_settings(line):
    proxy, connection = line

    async with configured(connection, {"lock_timeout": "7s"}):
        await hold_a_ping(proxy, connection)
        proxy.resume(*Direction)
        assert await connection.row("SHOW lock_timeout") == ("7s",)

        await hold_a_ping(proxy, connection)
        proxy.resume(*Direction)
        async with connection.transaction():
            assert await connection.row("SHOW lock_timeout") == ("7s",)

        await hold_a_ping(proxy, connection)
        proxy.resume(*Direction)
    assert await connection.row("SHOW lock_timeout") == ("500ms",)


async def test_closing_does_not_wait_for_a_ping(line):
    proxy, connection = line
    await hold_a_ping(proxy, connection)

    await asyncio.wait_for(connection.close(), 10)

    assert connection.closed
