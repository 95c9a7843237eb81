"""The steps of docs/retention.md shrink an outbox beside a running relay."""

import shlex

import pytest

from tests.guides import assert_prints, blocks
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
from walferry.outbox import create_table

pytestmark = pytest.mark.postgres

PAGE = "docs/retention.md"
PUBLISH, PRUNE = blocks(PAGE, "sh")
DELETE, REWRITE, _ = blocks(PAGE, "sql")
INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload, created_at)
SELECT 'order', number, 'OrderPlaced', '{}', %s FROM generate_series(1, %s) number
"""
ROWS = "SELECT count(*) FROM outbox"
SIZE = "SELECT pg_total_relation_size('outbox')"


async def run(relay, block):
    for line in block.splitlines():
        await relay.follow(line)


@pytest.fixture
def grown(source_of, tmp_path):
    """A factory for a relay whose outbox has rows from before ``cdc init``."""

    async def make(earlier, **settings):
        database = await source_of()
        await database.execute(create_table())
        await database.execute(INSERT, "2025-01-01", earlier)
        path = tmp_path / "events.jsonl"
        relay = FileRelay(source=database, path=path, overrides=settings)
        await relay.succeeds("init", "--yes")
        return relay

    return make


@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_earlier_rows_are_deleted_and_their_space_is_returned(grown, kind):
    relay = await grown(12_000, CDC_SOURCE=kind)
    database = relay.source

    async def are_prunable():
        return "300 rows would" in await relay.succeeds(*shlex.split(count)[2:])

    (console,) = blocks(PAGE, "console")
    count = console.splitlines()[0]
    async with relay.process() as process:
        await process.streaming()
        await database.execute(INSERT, "2025-07-01", 300)
        await relay.has(await database.insert_event())
        await eventually(are_prunable, 60)
        size = await database.value(SIZE)

        await assert_prints(relay, console)
        await run(relay, PRUNE)
        assert await database.value(ROWS) == 12_001
        for statement in DELETE, *REWRITE.splitlines():
            await database.execute(statement)

        assert await database.value(ROWS) == 1
        assert await database.value(SIZE) < size / 10
        await relay.has(await database.insert_event())
        await relay.succeeds("status")
    assert len(relay.events()) == 302


async def test_earlier_rows_are_published_and_then_pruned(grown):
    relay = await grown(20)

    async with relay.process() as process:
        await process.streaming()
        await relay.has(await relay.source.insert_event())
        await run(relay, PUBLISH)

    assert len(set(relay.ids())) == len(relay.ids()) == 21
    assert await relay.source.value(ROWS) == 1
