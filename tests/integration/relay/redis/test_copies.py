"""The relay of a copied database leaves the original's Redis alone."""

import asyncio
import json
from contextlib import AsyncExitStack, closing

import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from cdc.position.identity import OWN_NAME_REMEDY
from cdc.sinks.redis.ownership import StateInUse
from tests.servers.postgres_copies import (
    base_backup,
    dump,
    promote,
    restore,
    standby_of,
)
from tests.servers.redis import redis_server

pytestmark = [pytest.mark.postgres, pytest.mark.redis, pytest.mark.timeout(240)]
slow = pytest.mark.slow

STAGING = "outbox.event.staging"


@pytest.fixture
async def original_and_copy(shop_on, private_postgres, request):
    """A streaming relay, and the same settings for a copy that has one more event."""
    postgres = private_postgres()
    shop = await shop_on(postgres=postgres)
    shop.overrides["CDC_ON_SLOT_LOSS"] = "resnapshot"
    await shop.output("init", "--upgrade", "--yes")
    if getattr(request, "param", "slot") == "polling":
        await shop.output("switch", "polling")
        shop.overrides["CDC_SOURCE"] = "polling"
    async with AsyncExitStack() as stack:
        relay = await stack.enter_async_context(shop.process())
        await relay.streaming()
        await shop.commit(3)
        await shop.has_each_once()
        server = stack.enter_context(await asyncio.to_thread(base_backup, postgres))
        copy = shop.on(server)
        stack.push_async_callback(copy.source.disconnect)
        await copy.commit(1, about="staging")
        yield shop, relay, copy


async def is_undisturbed(shop, relay):
    await shop.commit(1)
    await shop.has_each_once()
    return "retrying" not in relay.stderr and not await shop.numbers(STAGING)


@pytest.mark.parametrize(
    "original_and_copy", ["slot", pytest.param("polling", marks=slow)], indirect=True
)
async def test_copy_stops_until_it_has_its_own_redis(original_and_copy):
    shop, relay, copy = original_and_copy

    async with copy.process(with_http=False) as stopped:
        assert await stopped.exited(30) == 4

    assert (await stopped.logged(event="giving_up"))["remedy"] == StateInUse.hint
    assert StateInUse.hint in map(str.strip, stopped.stderr.splitlines())
    assert await copy.source.slot_row() is None
    with redis_server("redis") as own:
        async with copy.process(CDC_REDIS__URL=own.url) as second:
            await second.streaming()
    assert await is_undisturbed(shop, relay)


@pytest.mark.slow
async def test_commands_on_a_copy_advise_its_own_redis_and_no_recovery(
    original_and_copy,
):
    shop, relay, copy = original_and_copy

    status = json.loads(await copy.output("status", "--json", code=8))
    checks = json.loads(await copy.output("check", "--json", code=3))
    code, plan, error = await copy.cdc("recover", "--dry-run")

    assert (await copy.stops(CDC_ON_SLOT_LOSS="stop"))[1] == StateInUse.hint
    assert [problem["remedy"] for problem in status["problems"]] == [StateInUse.hint]
    assert [check["remedy"] for check in checks if check["remedy"]] == [StateInUse.hint]
    assert (code, plan) == (4, "")
    assert StateInUse.hint in error
    assert await is_undisturbed(shop, relay)


async def test_restored_dump_runs_with_its_own_name_and_broker_as_init_advises(
    shop_on, private_postgres
):
    shop = await shop_on(postgres=private_postgres())
    await shop.output("init", "--upgrade", "--yes")
    async with shop.process() as relay, AsyncExitStack() as stack:
        await relay.streaming()
        other = private_postgres()
        copy = shop.on(other)
        stack.push_async_callback(copy.source.disconnect)
        database = conninfo_to_dict(copy.source.dsn)["dbname"]
        restore(other, other.dsn(), f"CREATE DATABASE {database};".encode())
        restore(other, copy.source.dsn, dump(shop.source.server, shop.source.dsn))

        _, out, err = await copy.cdc("init", "--yes")

        assert OWN_NAME_REMEDY in out + err
        own = stack.enter_context(redis_server("redis"))
        separate = {"CDC_NAME": "staging", "CDC_REDIS__URL": own.url}
        await copy.output("init", "--yes", **separate)
        async with copy.process(**separate) as second:
            await copy.commit(1, about="staging")
            await second.shows("walferry_events_published_total", 1)
        assert await is_undisturbed(shop, relay)


async def test_status_does_not_mistake_a_new_primary_for_a_copy(
    shop_on, private_postgres
):
    """The relay knows only the old primary's address, and still streams from it."""
    old = private_postgres()
    shop = await shop_on(postgres=old)
    await shop.output("init", "--upgrade", "--yes")
    async with shop.process() as relay:
        await relay.streaming()
        with closing(await asyncio.to_thread(standby_of, old)) as new:
            await asyncio.to_thread(new.start)
            await asyncio.to_thread(promote, new)
            both = make_conninfo(
                shop.source.dsn,
                host="127.0.0.1,127.0.0.1",
                port=f"{old.port},{new.port}",
                target_session_attrs="read-write",
            )

            out = await shop.output("status", "--json", code=8, CDC_POSTGRES__DSN=both)
            checks = await shop.output("check", code=3, CDC_POSTGRES__DSN=both)

    assert "postgres.split_brain" in checks
    assert "relay.copy" not in checks
    remedies = [problem["remedy"] for problem in json.loads(out)["problems"]]
    assert StateInUse.hint not in remedies
    assert any(str(old.port) in remedy for remedy in remedies)


@slow
async def test_relay_moves_to_the_copy_once_the_original_is_stopped(original_and_copy):
    shop, relay, copy = original_and_copy
    await copy.output("recover", "--yes", code=4)

    await relay.kill()

    async with copy.process() as second:
        await second.streaming()
    assert await shop.numbers(STAGING) == [3]


@slow
async def test_destroying_the_copys_relay_keeps_the_originals_state(original_and_copy):
    shop, relay, copy = original_and_copy

    await copy.output("destroy", "--yes", "--force")

    assert await is_undisturbed(shop, relay)
