"""The manual's sections on everyday tasks work as printed."""

import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import psycopg
import pytest

from docs.lists import ROOT
from tests.guides import blocks, first_consumer, section
from tests.integration.audit.stage import passed
from tests.relays.to_file import FileRelay
from tests.servers.postgres_copies import cold_copy, dump, restore
from walferry import Inbox, emit
from walferry.outbox import create_table
from walferry.testing import make_message

pytestmark = pytest.mark.postgres

OLD_ROW = """
INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)
VALUES ('order', '1', 'OrderPlaced', '2020-01-31 12:00') RETURNING id::text
"""


def block_with(page, language, part):
    (block,) = (block for block in blocks(page, language) if part in block)
    return block


def defined_by(page, part, **names):
    """Run the Python block of a page that contains ``part``; return its names."""
    exec(block_with(page, "python", part), names)  # noqa: S102 - our own manual
    return names


async def emit_order(database, **options):
    connection = await database.open()
    event = "order", 1, "OrderPlaced", {}
    return str(await emit(connection, *event, autocommit=True, **options))


async def test_handler_is_tested_without_a_broker(source_of):
    database = await source_of()
    await database.execute(f"{Inbox.create_table()}; CREATE TABLE invoice (total int)")
    consumer = {}
    exec(first_consumer().partition("inbox = ")[0], consumer)  # noqa: S102
    example = defined_by("docs/testing.md", "make_message", bill=consumer["bill"])

    with psycopg.connect(database.dsn) as connection:
        example["test_an_order_is_billed_once"](connection)
        later = [
            Inbox("billing").process(connection, message, consumer["bill"])
            for message in (
                make_message("OrderPlaced", {"total": 1}, key="4712"),
                make_message("OrderPlaced", {"total": 2}, key="4711"),
            )
        ]

    assert later == ["parked", "applied"]  # the first waits behind its key
    assert await database.value("SELECT sum(total) FROM invoice") == 14


async def test_repeated_request_makes_one_order_and_one_event(source_of):
    database = await source_of()
    orders = block_with("docs/emitting.md", "sql", "CREATE TABLE orders")
    await database.execute(f"{create_table()}; {orders}")
    place_order = defined_by("docs/emitting.md", "def place_order")["place_order"]

    def request(key, customer="ada", total=12):
        with psycopg.connect(database.dsn, autocommit=True) as connection:
            return key, place_order(connection, customer, key, {"total": total})

    with ThreadPoolExecutor(4) as clients:
        answers = set(clients.map(request, [f"key-{n // 4}" for n in range(40)]))
    with pytest.raises(ValueError, match="another request"):
        request("key-0", total=13)
    answers.add(request("key-0", customer="bob"))

    events = await database.value("SELECT array_agg(aggregateid::int) FROM outbox")
    assert len(answers) == await database.value("SELECT count(*) FROM orders") == 11
    assert sorted(events) == sorted(order for _, order in answers)


async def test_plain_sql_gets_time_ordered_ids(source_of):
    database = await source_of("18")
    page = (ROOT / "docs" / "emitting.md").read_text("utf-8")
    await database.execute(create_table())

    await database.execute(re.search(r"`(ALTER TABLE .*?)`", page)[1])

    await database.execute(OLD_ROW)
    assert await database.value("SELECT uuid_extract_version(id) FROM outbox") == 7


@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_partitioned_outbox_is_published_and_pruned(source_of, tmp_path, kind):
    database = await source_of()
    table = block_with("docs/emitting.md", "sql", "PARTITION BY")
    await database.execute(table.replace("2027", "2020"))
    relay = FileRelay(
        source=database, path=tmp_path / "events", overrides={"CDC_SOURCE": kind}
    )
    await relay.succeeds("init", "--upgrade", "--yes")
    assert "--upgrade" not in await relay.succeeds("check")

    async with relay.process() as process:
        await process.streaming()
        await relay.has(await database.value(OLD_ROW), await emit_order(database))
        if kind == "slot":  # its horizon follows the stream by some seconds
            await passed(database, relay.position)
        assert await process.stop() == 0
    await relay.succeeds("prune", "--keep", "7d", "--yes")

    assert await database.value("SELECT to_regclass('outbox_20200131')") is None
    assert await database.value("SELECT count(*) FROM outbox_default") == 1


async def refresh(staging, productions_slot, *, is_first=True):
    """Follow the steps for a new copy of production's database."""
    copy = staging.source
    steps = section("docs/lifecycle.md", "Refreshing staging from production")
    empty, drop, move = re.findall(r"(?s)```(?:sql|sh)\n(.*?)```", steps)
    for statement in empty.splitlines():
        table = re.findall(r"\w+", statement)[1]
        if await copy.value("SELECT to_regclass(%s)", table):
            await copy.execute(statement)
    await copy.execute(drop.replace("walferry", productions_slot))
    init, recover = (command.split()[1:] for command in move.splitlines())
    code, _, errors = await staging.cdc(*init)
    assert code == 0 or (not is_first and "cdc recover" in errors), errors
    await staging.succeeds(*recover)


async def test_staging_from_a_disk_snapshot_publishes_none_of_productions_events(
    private_postgres, source_of, tmp_path
):
    server = private_postgres("18")
    production = await source_of("18", server=server)
    live = FileRelay(source=production, path=tmp_path / "live")
    await live.succeeds("init", "--yes")
    async with live.process() as process:
        await live.has(await emit_order(production))
        assert await process.stop() == 0
    await emit_order(production)  # still in the slot
    server.stop()

    with cold_copy(server) as snapshot:
        staging = replace(live.on(snapshot), path=tmp_path / "staging", name="staging")
        copy = staging.source
        await refresh(staging, production.slot)

        async with staging.process() as process:
            await process.streaming()
            await staging.has(own_event := await emit_order(copy))
        await copy.disconnect()

    assert staging.ids() == [own_event]


@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_refreshed_staging_does_none_of_productions_work(
    private_postgres, source_of, tmp_path, kind
):
    server = private_postgres("18")
    settings = {"CDC_SOURCE": kind, "CDC_OUTBOX__DELAYED": "true"}
    production = await source_of("18", server=server)
    live = FileRelay(source=production, path=tmp_path / "live", overrides=settings)
    await live.succeeds("init", "--yes")
    await production.execute(Inbox.create_table())
    async with live.process():
        await live.has(await emit_order(production))
    await emit_order(production)
    await emit_order(production, at=await production.value("SELECT now()"))
    with psycopg.connect(production.dsn) as connection:
        Inbox("billing").failed(connection, make_message("OrderPlaced", {}), "down")
    backup = dump(server, production.dsn)

    own_events, slot = [], None
    for _refresh in range(2):
        copy = await source_of("18", server=server)
        slot = copy.slot = slot or copy.slot
        restore(server, copy.dsn, backup)
        staging = FileRelay(
            source=copy, path=tmp_path / "staging", name="staging", overrides=settings
        )

        await refresh(staging, production.slot, is_first=not own_events)

        async with staging.process() as process:
            await process.streaming()
            own_events.append(await emit_order(copy))
            await staging.has(*own_events)
            assert await process.stop() == 0
        assert staging.ids() == own_events
        assert await copy.fetch("TABLE walferry_inbox_failed") == []
        pruned = await staging.output("prune", "--keep", "0s", "--yes")
        assert f"relay {live.name}" not in pruned
        assert bool(await production.slot_row()) == (kind == "slot")
        if kind == "slot":
            await copy.drop_slot()  # as dropping the database does
