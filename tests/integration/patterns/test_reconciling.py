"""The reports example corrects a projection under live traffic."""

import asyncio
import json
from itertools import cycle

import pytest
from psycopg.conninfo import make_conninfo

from tests.servers.postgres import connect
from tests.services.patterns import (
    Programs,
    blocked,
    example,
    held,
    publish_backlog,
    returns,
    traffic,
)
from walferry import Inbox, emit

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

FOLDER = "examples/consumers/reports"
TOTALS = "SELECT jsonb_object_agg(id, total) FROM {}"


async def add_item(connection, key, *, is_lost=False):
    await connection.execute(
        "INSERT INTO orders VALUES (%s, 5)"
        " ON CONFLICT (id) DO UPDATE SET total = orders.total + 5",
        [key],
    )
    if not is_lost:
        await emit(connection, "order", key, "ItemAdded", {"price": 5})


@pytest.fixture
def install(service, source_of, tmp_path):
    async def make(**settings):
        relay, reports = await service("order", **settings), await source_of()
        shop = relay.source
        await shop.execute("CREATE TABLE orders (id text PRIMARY KEY, total int)")
        await reports.execute(Inbox.create_table())
        await reports.execute(example(FOLDER, "tables.sql"))
        programs = Programs(FOLDER, ["consumer.py", "reconcile.py"], tmp_path, relay)
        programs.environment |= {"SHOP_URL": shop.dsn, "DATABASE_URL": reports.dsn}
        # The tests hold locks on purpose, and a busy machine is slow to release them.
        programs.edit("reconcile.py", "'2s'", "'60s'")
        return relay, reports, programs

    return make


@pytest.fixture
async def running(install):
    relay, reports, programs = await install()
    async with relay.process(), programs.running("consumer.py"):
        yield relay.source, reports, programs


async def caught_up(shop, reports):
    events = await shop.value("SELECT count(*) FROM outbox WHERE type <> 'Unknown'")
    await returns(reports, "SELECT count(*) FROM walferry_inbox", events)


async def assert_equal(shop, reports):
    await caught_up(shop, reports)
    totals = await reports.value(TOTALS.format("order_total"))
    assert totals == await shop.value(TOTALS.format("orders"))


async def test_wrong_missing_and_surplus_rows_are_corrected(running):
    shop, reports, programs = running
    connection = await shop.open()
    async with connection.transaction():
        for key in ("right", "misapplied", "missed", "undone"):
            await add_item(connection, key)
        await add_item(connection, "missed", is_lost=True)
        await add_item(connection, "absent", is_lost=True)
        await connection.execute("DELETE FROM orders WHERE id = 'undone'")
    await caught_up(shop, reports)
    await reports.execute("UPDATE order_total SET total = 500 WHERE id = 'misapplied'")
    busy = cycle(["misapplied", "missed", "busy"])

    async with traffic(shop, lambda writer: add_item(writer, next(busy))):
        # The consumer lags, so snapshots queue up between other events.
        async with held(reports, "walferry_inbox"):
            await blocked(reports)
            printed = await programs.run("reconcile.py")
        await caught_up_once(shop, reports)

    assert set(printed) - {"busy"} == {"misapplied", "missed", "absent", "undone"}
    await assert_equal(shop, reports)
    assert await programs.run("reconcile.py") == []


async def test_new_consumer_is_filled_from_existing_rows(running):
    shop, reports, programs = running
    await shop.execute("INSERT INTO orders SELECT n, n FROM generate_series(1, 20) n")
    connection = await shop.open()
    async with connection.transaction():
        await add_item(connection, "1")  # the only event that the broker still has
    await caught_up(shop, reports)

    assert len(await programs.run("reconcile.py")) == 20

    await assert_equal(shop, reports)


async def test_order_that_a_policy_hides_is_not_reported_as_deleted(install, topic):
    relay, reports, programs = await install()
    shop = relay.source
    await add_item(await shop.open(), "42", is_lost=True)
    await reports.execute("INSERT INTO order_total VALUES ('42', 5)")
    await shop.execute(
        f"CREATE ROLE {topic}; GRANT ALL ON orders, outbox TO {topic};"
        " ALTER TABLE orders ENABLE ROW LEVEL SECURITY"
    )
    programs.environment["SHOP_URL"] = make_conninfo(
        shop.dsn, options=f"-c role={topic}"
    )

    try:
        await programs.run("reconcile.py", code=1)
    finally:
        await shop.execute(f"DROP OWNED BY {topic}; DROP ROLE {topic}")

    assert await shop.value("SELECT count(*) FROM outbox") == 0


async def caught_up_once(shop, reports):
    events = await shop.value("SELECT count(*) FROM outbox")
    await returns(
        reports, f"SELECT count(*) > {events} FROM walferry_inbox", expected=True
    )


@pytest.mark.parametrize("exists", [True, False], ids=["update", "insert"])
async def test_snapshot_waits_for_a_concurrent_writer(running, exists):
    shop, reports, programs = running
    await reports.execute("INSERT INTO order_total VALUES ('42', 500)")
    if exists:
        await add_item(await shop.open(), "42", is_lost=True)

    async with await connect(shop.dsn) as writer, writer.transaction():
        await add_item(writer, "42")
        script = asyncio.create_task(programs.run("reconcile.py"))
        await blocked(shop)

    assert await script == ["42"]
    await assert_equal(shop, reports)


async def test_polled_snapshot_includes_a_writer_that_emits_first(
    install, topics, topic
):
    """That is what an ORM does if its caller forgets to flush."""
    relay, _, programs = await install(CDC_SOURCE="polling")
    shop = relay.source
    await add_item(await shop.open(), "42", is_lost=True)

    async with await connect(shop.dsn) as writer, writer.transaction():
        await emit(writer, "order", "42", "ItemAdded", {"price": 5})
        script = asyncio.create_task(programs.run("reconcile.py"))
        await blocked(shop)
        await add_item(writer, "42", is_lost=True)
    await script

    async with relay.process():  # both transactions fall into one poll
        _, last = await topics.read(f"{topic}.order", 2)
    assert json.loads(last.value) == {"order": {"id": "42", "total": 10}}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_two_instances_apply_snapshots_within_a_backlog(install, topics, kind):
    relay, reports, programs = await install(CDC_SOURCE=kind)
    shop, keys = relay.source, [f"o{number}" for number in range(12)]

    async def write():
        connection = await shop.open()
        for key in keys:
            async with connection.transaction():
                await add_item(connection, key)
                await add_item(connection, key, is_lost=True)
        await programs.run("reconcile.py")
        for key in keys:
            async with connection.transaction():
                await add_item(connection, key)

    await publish_backlog(relay, write, topics, "order")
    async with relay.process(), programs.sharing("consumer.py", reports):
        await assert_equal(shop, reports)
        await write()
        await assert_equal(shop, reports)

    assert await reports.value(TOTALS.format("order_total")) == dict.fromkeys(keys, 45)
