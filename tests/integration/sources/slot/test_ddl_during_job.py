"""Another session alters the outbox during a job's savepoint, which is rolled back.

A relay that streams the job afterwards gets the rest of it decoded with the old
catalog. It must publish the same events as one that reads the job after its commit.
"""

import pytest

from cdc.local import LocalPostgres
from tests.integration.sources.slot.test_in_progress import (
    LOAD,
    confirmed_event,
    fallbacks,
)
from tests.integration.sources.slot.test_streaming_modes import another_slot, events_of
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

TABLES = """
CREATE TABLE facts (body text);
CREATE TYPE kind AS ENUM ('created');
CREATE TABLE outbox (
    id uuid DEFAULT gen_random_uuid(), aggregatetype text DEFAULT 'order',
    aggregateid text, type text, payload jsonb, headers jsonb, day int DEFAULT 1,
    kind kind, spare text DEFAULT 'spare'
) PARTITION BY LIST (day);
CREATE TABLE outbox_1 PARTITION OF outbox FOR VALUES IN (1);
CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL);
CREATE TABLE outbox_3 PARTITION OF outbox FOR VALUES IN (3)
"""
EMIT = "INSERT INTO outbox (aggregateid, type, day) VALUES ('key', 'created', {})"
ATTACH = "ALTER TABLE outbox ATTACH PARTITION outbox_2 FOR VALUES IN (2)"
# What prepares the change, the change, and a statement that emits one event after it.
CHANGES = {
    "attached": ("", ATTACH, EMIT.format(2)),
    "created": (
        "",
        "CREATE TABLE outbox_4 PARTITION OF outbox FOR VALUES IN (4)",
        EMIT.format(4),
    ),
    "detached": (
        "",
        "ALTER TABLE outbox DETACH PARTITION outbox_3",
        f"INSERT INTO outbox_3 (aggregateid) VALUES ('no event'); {EMIT.format(1)}",
    ),
    "new column": (
        "ALTER TABLE outbox DROP headers",
        """ALTER TABLE outbox ADD headers jsonb DEFAULT '{"tenant": "a"}'""",
        EMIT.format(1),
    ),
    "renamed column": (
        "",
        "ALTER TABLE outbox RENAME type TO t; ALTER TABLE outbox RENAME spare TO type",
        EMIT.format(1),
    ),
    "rewritten": ("", "VACUUM FULL outbox_1", EMIT.format(1)),
    "renamed label": (
        """ALTER TABLE outbox DROP type; ALTER TABLE outbox RENAME kind TO type;
           ALTER TYPE kind RENAME VALUE 'created' TO 'made'""",
        "ALTER TYPE kind RENAME VALUE 'made' TO 'created'",
        EMIT.format(1),
    ),
    "published table": (
        "ALTER PUBLICATION walferry DROP TABLE outbox",
        "ALTER PUBLICATION walferry ADD TABLE outbox",
        EMIT.format(1),
    ),
    "published inserts": (
        "ALTER PUBLICATION walferry SET (publish = '')",
        "ALTER PUBLICATION walferry SET (publish = 'insert')",
        EMIT.format(1),
    ),
}


@pytest.fixture(
    scope="module", params=[pytest.param("14", marks=pytest.mark.slow), "18"]
)
def server(request):
    """A server on which no other catalog change refreshes the job's snapshot."""
    settings = {
        "autovacuum": "off",
        "logical_decoding_work_mem": "512kB",
    }
    with LocalPostgres(request.param, settings=settings) as started:
        yield request.param, started


@pytest.fixture
async def source(source_of, server):
    source = await source_of(server[0], server=server[1])
    await source.create_outbox(TABLES)
    yield source
    # A new slot would inherit their catalog_xmin, and its setup would count as recent.
    for row in await source.fetch("SELECT slot_name FROM pg_replication_slots"):
        source.slot = row["slot_name"]
        await source.drop_slot()


async def run_job(source, change, emit, *, step_end="ROLLBACK TO"):
    """Emit one event in a job, one beside it and one after it."""
    async with await connect(source.dsn) as job:
        await job.execute("BEGIN; SAVEPOINT step; INSERT INTO facts VALUES ('')")
        await source.execute(change)
        await job.execute(f"{LOAD}; {step_end} step; {emit}; {LOAD}")
        await source.execute(emit)
        await job.execute("COMMIT")
    await source.insert_event(key="last")


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANGES)
async def test_change_during_a_rolled_back_savepoint_alters_no_event(source, name):
    preparation, change, emit = CHANGES[name]
    await source.execute(preparation)
    await source.drop_slot()
    await source.create_slot()
    plain = await another_slot(source, "_p")
    await run_job(source, change, emit)

    expected = await events_of(plain, streaming=False)

    assert [event.key for event in expected] == [b"key", b"key", b"last"]
    assert await events_of(source, streaming=True, may_fall_back=True) == expected


@pytest.mark.parametrize(
    ("change", "step_end"),
    [
        (ATTACH, "RELEASE"),
        ("ANALYZE outbox", "ROLLBACK TO"),
        ("CREATE TABLE unrelated (id int)", "ROLLBACK TO"),
    ],
)
async def test_harmless_history_is_still_streamed(source, change, step_end):
    day = 2 if change == ATTACH else 1
    await run_job(source, change, EMIT.format(day), step_end=step_end)

    events = await events_of(source, streaming=True)

    assert [event.key for event in events] == [b"key", b"key", b"last"]


async def test_streaming_returns_once_the_job_has_been_read(source, tmp_path):
    shop = FileRelay(source=source, path=tmp_path / "events")
    ids = []

    async def is_streaming():
        await source.execute("CHECKPOINT")  # lets the slot's catalog_xmin advance
        ids.append(await confirmed_event(shop))
        return await source.value(
            "SELECT bool_or(query ~ 'streaming') FROM pg_stat_activity"
            " WHERE backend_type = 'walsender'"
        )

    async with shop.process() as relay, await connect(source.dsn) as job:
        await job.execute(f"BEGIN; SAVEPOINT step; {LOAD}; {LOAD}")
        assert await is_streaming()
        await source.execute(ATTACH)
        # On Postgres 14, the relay would stop unless it first sees the partition empty.
        await eventually(lambda: shop.position().coverage.attachments)
        await job.execute(f"ROLLBACK TO step; {LOAD}; {LOAD}")
        cursor = await job.execute(f"{EMIT.format(2)} RETURNING id::text")
        for _ in range(3):
            assert not await is_streaming()
        ids.append((await cursor.fetchone())["id"])
        await job.execute("COMMIT")

        await eventually(is_streaming, 30)
        await job.execute(f"BEGIN; SAVEPOINT step; {LOAD}; {LOAD}")
        assert await is_streaming()
        await job.execute(f"ROLLBACK TO step; {LOAD}; COMMIT")
        assert await is_streaming()

    assert shop.ids() == ids
    assert len(fallbacks(relay)) == 1
