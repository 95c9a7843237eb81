"""`cdc erase` sends nothing when it is killed, or when events change while it runs."""

import asyncio
import signal
import uuid
from contextlib import asynccontextmanager

import pytest

from tests.relays import warm
from tests.relays.erasing import counts
from tests.relays.terminal import Terminal
from tests.servers.postgres import connect
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

CUSTOMERS = "outbox.event.customer"
DELAY = """
INSERT INTO outbox_delayed (aggregatetype, aggregateid, type, payload, due_at)
VALUES ('customer', '42', 'Reminder', '{}', now() + interval '1 day')
"""


@asynccontextmanager
async def holding(shop, statement):
    """Keep a statement's locks during the block, and then commit it."""
    async with await connect(shop.source.dsn) as own, own.transaction():
        await own.execute(statement)
        yield own


@asynccontextmanager
async def killed(shop):
    """Run an erasure, and kill it at the end of the block."""
    command = "erase", "customer", "42", "--yes", "--inbox", shop.source.dsn
    process = await warm.start("cdc.cli", command, shop.settings())
    try:
        yield
    finally:
        process.kill()
        await process.communicate()
    assert process.returncode == -signal.SIGKILL


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["slot", "polling"])
async def test_it_can_be_repeated_after_a_kill_at_each_step(shop_of, reader):
    """With one topic for all types, only the rows tell whose the copies are."""
    shop = await shop_of(
        CDC_SOURCE=reader, CDC_OUTBOX__DELAYED="true", CDC_OUTBOX__TOPIC="events"
    )
    await shop.source.execute(DELAY)
    await shop.store("events", "42", published := await shop.emit("customer", "42"))
    await shop.emit("customer", "42", "Invalid")
    await shop.emit("customer", "42", "Behind", count=2500)  # several requests
    parking = shop.path.with_name(f"{shop.path.name}.parked")

    async def kill_at(lock, statement):
        async with holding(shop, lock):
            async with killed(shop):
                pid = await shop.is_blocked(statement)
            await shop.source.execute("SELECT pg_terminate_backend(%s, 30000)", pid)

    async with shop.process() as relay:
        await relay.shows("walferry_parked_events", 2501)
        await kill_at("SELECT FROM outbox_delayed FOR UPDATE", "DELETE")
        relay.signal(signal.SIGSTOP)
        async with killed(shop):
            await eventually(lambda: b'"discard"' in parking.read_bytes(), 60)
        await relay.kill()
    async with shop.process() as relay:
        await relay.streaming()
        await kill_at("SELECT FROM walferry_inbox_failed FOR UPDATE", "_failed")
        await kill_at("SELECT FROM outbox FOR KEY SHARE", "DELETE")

        await shop.erase("customer", "42", "--yes")

        await shop.has(last := await shop.emit("customer", "42"))
        await shop.succeeds("status")
    assert shop.ids() == [published, last]
    assert await shop.rows() == ["customer 42"]
    assert await shop.rows("outbox_delayed") == []
    assert await shop.stored() == await shop.withheld() == set()


@pytest.mark.slow
async def test_event_that_a_consumer_stores_meanwhile_is_discarded_too(shop_of):
    shop = await shop_of()
    await shop.store(CUSTOMERS, "42", str(uuid.uuid4()))
    store_behind = """
        INSERT INTO walferry_inbox_failed
            (consumer, event_id, is_parked, attempts, ordered_by, topic, key, headers)
        SELECT consumer, 'later', true, 0, ordered_by, topic, key, headers
          FROM walferry_inbox_failed FOR UPDATE"""

    async with holding(shop, store_behind):
        erasing = asyncio.create_task(shop.erase("customer", "42", "--yes"))
        await shop.is_blocked("FOR UPDATE")

    assert counts(await erasing) == {("stored", "Made"): 2}
    assert await shop.stored() == set()


@pytest.mark.slow
async def test_delayed_event_that_becomes_due_meanwhile_leaves_no_row(shop_of):
    shop = await shop_of(CDC_OUTBOX__DELAYED="true")
    await shop.source.execute(DELAY)
    async with shop.process() as relay:
        await relay.streaming()
        # The search reads the inbox last.
        async with holding(shop, "LOCK walferry_inbox_failed"):
            erasing = asyncio.create_task(shop.erase("customer", "42", "--yes"))
            await shop.is_blocked("walferry_inbox_failed")
            await shop.source.execute("UPDATE outbox_delayed SET due_at = now()")
            await eventually(shop.ids)

        assert counts(await erasing) == {("outbox", "Reminder"): 1}
    assert await shop.rows() == []


async def test_it_asks_again_about_an_event_that_was_not_listed(shop_of):
    shop = await shop_of()
    await shop.store(CUSTOMERS, "42", str(uuid.uuid4()))
    command = "erase", "customer", "42", "--inbox", shop.source.dsn

    async with Terminal(*command, settings=shop.settings()) as terminal:
        await terminal.shows("[y/N]")
        await shop.store(CUSTOMERS, "42", str(uuid.uuid4()), "Forgotten")
        terminal.type("y\n")
        await terminal.shows("Forgotten")
        terminal.type("n\n")
        assert await terminal.exited() == 1

    assert len(await shop.stored()) == 2
