"""The server probes our connections, or a network cut would leave dead backends."""

from urllib.parse import quote

import pytest
from pydantic import SecretStr

from tests.servers.pgbouncer import pgbouncer
from walferry_base.postgres import Target, connect

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize("kind", ["ordinary", "replication", "may be pooled"])
async def test_keepalives_are_set_unless_the_dsn_has_its_own(source_of, kind):
    dsn = f"{(await source_of('18')).dsn}?options={quote('-c tcp_keepalives_count=7')}"
    target = Target(dsn=SecretStr(dsn), may_be_pooled=kind == "may be pooled")

    async with await connect(target, replication=kind == "replication") as connection:
        found = await connection.rows(
            "SELECT name, setting FROM pg_settings WHERE name ~ '^tcp_'"
        )

    assert dict(found) == {
        "tcp_keepalives_idle": "30",
        "tcp_keepalives_interval": "10",
        "tcp_keepalives_count": "7",
        "tcp_user_timeout": "0",
    }


async def test_server_session_of_a_pooler_is_left_as_it_is(source_of):
    async with pgbouncer((await source_of("18")).dsn) as dsn:
        target = Target(dsn=SecretStr(dsn), may_be_pooled=True)
        async with await connect(target) as connection:
            changed = await connection.rows(
                "SELECT FROM pg_settings WHERE name ~ '^tcp_' AND source = 'session'"
            )

    assert changed == []
