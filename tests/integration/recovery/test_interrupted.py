"""After an interrupted recovery the relay waits, and every way out releases it."""

import asyncio
import re
import signal

import pytest

from tests.integration.recovery import test_kept_slot
from tests.integration.recovery.test_changed_publication import (
    RETENTION,
    omitted_event,
)
from tests.integration.recovery.test_kept_slot import emit, interrupt_recovery
from tests.integration.recovery.test_recover import POLLING, UNHEALTHY
from tests.relays.harness import OPERATOR, Relay
from tests.servers.standby_pair import StandbyPair
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

endpoint, http_shop = test_kept_slot.endpoint, test_kept_slot.http_shop

UNDATED = """
CREATE TABLE outbox (
    id bigserial PRIMARY KEY, aggregatetype text NOT NULL, aggregateid text,
    type text NOT NULL, payload jsonb, headers jsonb)
"""


async def started(source, endpoint, **settings):
    """Return a relay that has published one event to ``endpoint``."""
    sink = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": endpoint.url}
    shop = Relay(source=source, overrides=sink | settings)
    await shop.succeeds("init", "--yes")
    await delivers(shop, endpoint)
    return shop


async def delivers(shop, endpoint):
    async with shop.process() as relay:
        await relay.streaming()
        event_id = await shop.source.insert_event()
        await eventually(lambda: event_id in endpoint.ids, what="a new event arrives")
        assert await relay.stop() == 0


async def waits(relay):
    """Return the alarm of a relay, once that has stopped for the recovery."""

    async def has_stopped():
        return "overtake" in (await relay.get("/status"))[1]

    await eventually(has_stopped, what="the relay waits")
    status = await relay.status()
    assert status["state"] == "parked"
    return next(one for one in status["problems"] if "unfinished" in one["reason"])


def last_copies(endpoint, *ids):
    return [one for one in endpoint.ids if one in ids][-len(ids) :]


@pytest.mark.parametrize(
    ("number", "is_deleted"), [(signal.SIGTERM, False), (signal.SIGKILL, True)]
)
async def test_relay_waits_until_the_recovery_is_repeated(
    http_shop, endpoint, number, is_deleted
):
    shop = http_shop
    omitted = await omitted_event(shop.source)
    newer = await shop.source.insert_event()
    await interrupt_recovery(shop, endpoint, number)
    if is_deleted:
        await shop.source.execute("DELETE FROM outbox")

    async with shop.process() as relay:
        problem = await waits(relay)
        assert "unfinished" in await shop.output("status", code=UNHEALTHY)
        assert newer not in endpoint.ids

        await shop.follow(problem["remedy"])

        await eventually(lambda: newer in endpoint.ids)
        assert (await relay.status())["problems"] == []
        await shop.succeeds("status")
    assert is_deleted or last_copies(endpoint, omitted, newer) == [omitted, newer]


async def test_polling_relay_waits_too_and_cannot_be_switched(source_of, endpoint):
    shop = await started(await source_of("18"), endpoint, **POLLING)
    await shop.source.execute("DELETE FROM outbox")
    missed = await shop.source.insert_event()
    await shop.source.execute("DELETE FROM walferry_poll")
    await interrupt_recovery(shop, endpoint)
    newer = await shop.source.insert_event()

    assert "unfinished" in await shop.output("switch", "slot", "--yes", code=OPERATOR)
    assert await shop.source.slot_row() is None
    async with shop.process() as relay:
        await waits(relay)
        assert newer not in endpoint.ids

        await shop.succeeds("recover", "--yes")

        await eventually(lambda: newer in endpoint.ids)
        assert (await relay.status())["problems"] == []
    assert last_copies(endpoint, missed, newer) == [missed, newer]


@pytest.mark.parametrize("command", ["switch polling", "recover --skip-missing"])
async def test_command_that_would_pass_the_rows_prints_how_to_give_them_up(
    http_shop, endpoint, command
):
    shop = http_shop
    await omitted_event(shop.source)
    await interrupt_recovery(shop, endpoint)
    newer = await shop.source.insert_event()

    printed = await shop.output(*command.split(), "--yes", code=OPERATOR)

    assert newer not in endpoint.ids
    (remedy,) = re.findall(r"`(cdc recover --skip[^`]*)`", printed)
    await shop.follow(remedy)
    await delivers(shop, endpoint)


async def test_automatic_resnapshot_ends_the_wait(http_shop, endpoint):
    shop = http_shop
    omitted = await omitted_event(shop.source)
    await interrupt_recovery(shop, endpoint)
    newer = await shop.source.insert_event()
    await shop.source.drop_slot()
    shop.overrides["CDC_ON_SLOT_LOSS"] = "resnapshot"

    await delivers(shop, endpoint)

    assert last_copies(endpoint, omitted, newer) == [omitted, newer]


async def test_wal2json_relay_waits_after_a_rebuild(source_of, endpoint):
    source = await source_of("15", "wal2json")
    shop = await started(source, endpoint, **RETENTION)
    await source.execute("CREATE TABLE new (LIKE outbox INCLUDING ALL)")
    missed = await emit(await source.open(), table="new")
    await source.execute("DROP TABLE outbox; ALTER TABLE new RENAME TO outbox")
    newer = await source.insert_event()
    await interrupt_recovery(shop, endpoint)

    async with shop.process() as relay:
        await waits(relay)
        await shop.succeeds("recover", "--yes")
        await eventually(lambda: newer in endpoint.ids)

    assert last_copies(endpoint, missed, newer) == [missed, newer]


@pytest.mark.slow
async def test_restart_that_only_the_stream_can_verify_keeps_the_order(
    source_of, private_postgres, endpoint
):
    """Neither a random id nor a time shows that this is not a restored backup."""
    server = private_postgres("18")
    source = await source_of("18", server=server)
    await source.execute(UNDATED)
    shop = await started(source, endpoint)
    await delivers(shop, endpoint)
    # So that the recovery keeps the slot.
    await source.execute("DELETE FROM outbox WHERE id = %s", endpoint.ids[-1])
    omitted = await omitted_event(source)
    newer = await source.insert_event()
    await interrupt_recovery(shop, endpoint)
    await source.disconnect()
    await asyncio.to_thread(server.restart)

    async with shop.process() as relay:
        await waits(relay)
        await shop.succeeds("recover", "--yes")
        await eventually(lambda: newer in endpoint.ids)

    assert last_copies(endpoint, omitted, newer) == [omitted, newer]


@pytest.mark.slow
async def test_wait_outlasts_a_failover(private_postgres, tmp_path, endpoint):
    async with StandbyPair(
        private_postgres("18"), tmp_path / "events", "pgoutput"
    ) as pair:
        source = pair.source
        shop = await started(source, endpoint, **RETENTION, CDC_NAME=pair.shop.name)
        omitted = await omitted_event(source)
        newer = await source.insert_event()
        await interrupt_recovery(shop, endpoint)
        await pair.carry_slot()
        await pair.fail_over()

        async with shop.process() as relay:
            await waits(relay)
            await shop.succeeds("recover", "--yes")
            await eventually(lambda: newer in endpoint.ids)

    assert last_copies(endpoint, omitted, newer) == [omitted, newer]
