"""Routine jobs read the rows that they concern, and not the whole outbox."""

import json

import pytest

from tests.relays.harness import Relay
from tests.relays.to_file import FileRelay
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

ROWS = 20_000
LITTLE = 0.15
WRITE = """
INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)
SELECT 'order', n, 'Placed', now() - %s::interval FROM generate_series(1, %s) AS n"""
PARTITIONED = """
CREATE TABLE outbox (
    id uuid DEFAULT gen_random_uuid(), aggregatetype text, aggregateid text, type text,
    payload jsonb, created_at timestamp DEFAULT timezone('UTC', now()), PRIMARY KEY (id)
) PARTITION BY HASH (id);
CREATE TABLE outbox_0 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE outbox_1 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 1)"""
ALONE = (
    """SELECT count(*) = 1 FROM pg_stat_activity WHERE datname = current_database()"""
)
# Counts index entries too, since an index-only scan also grows with the table.
TUPLES_READ = """
SELECT sum(pg_stat_get_tuples_returned(oid))::int8
  FROM pg_class WHERE relname ~ 'outbox'"""


async def scans(relay, *arguments):
    """Return how often a command reads the table, and its JSON output."""

    async def tuples_read():
        await eventually(lambda: relay.source.value(ALONE), what="backends to report")
        await relay.source.execute("SELECT pg_stat_force_next_flush()")
        return await relay.source.value(TUPLES_READ)

    before = await tuples_read()
    output = await relay.succeeds(*arguments, "--json")
    return (await tuples_read() - before) / ROWS, json.loads(output)


async def publish(relay):
    last = await relay.source.value("SELECT max(txid::text::int8) FROM outbox")
    async with relay.process() as process:
        await process.streaming()
        await eventually(
            lambda: (relay.position().coverage.horizon or 0) > last,
            60,
            what="the horizon",
        )
        assert await process.stop() == 0


@pytest.mark.parametrize(
    ("kind", "version", "table"),
    [("slot", "18", ""), ("polling", "15", ""), ("slot", "15", PARTITIONED)],
    ids=["slot", "polling", "partitioned"],
)
async def test_jobs_read_only_their_rows(source_of, tmp_path, kind, version, table):
    source = await source_of(version, "pgoutput")
    settings = {"CDC_SOURCE": kind, "CDC_RETENTION__KEEP_S": "7d"}
    relay = FileRelay(source=source, path=tmp_path / "events", overrides=settings)
    await source.execute(f"SET TimeZone = UTC; {table}")
    await relay.succeeds("init", "--yes", *["--upgrade"] * bool(table))
    await source.execute(WRITE, "8 days", 200)
    for hours in range(140, 40, -1):
        await source.execute(WRITE, f"{hours} hours", ROWS // 100)
    await publish(relay)
    await source.execute("ANALYZE outbox")
    since = (await source.value("SELECT now()")).isoformat()
    await source.execute(WRITE, "0", 20)
    await publish(relay)

    read = {}
    read["dry run"], dry_run = await scans(relay, "prune", "--dry-run")
    read["prune"], pruned = await scans(relay, "prune", "--yes")
    read["prune nothing"], _ = await scans(relay, "prune", "--yes")
    read["check"], _ = await scans(relay, "check")
    state = str(tmp_path / "state")
    read["audit"], audit = await scans(
        relay, "audit", "--since", since, "--state", state
    )
    read["replay"], replay = await scans(relay, "replay", "--since", since, "--yes")

    assert {job: share for job, share in read.items() if share > LITTLE} == {}
    assert dry_run == pruned
    assert await source.value("SELECT count(*) FROM outbox") == ROWS + 20
    assert audit["counts"]["verified"] == replay["published"] == 20

    # New rows now fill the space at the start of the table, and continue at its end.
    await source.execute("VACUUM (INDEX_CLEANUP ON) outbox")
    await source.disconnect()
    await source.execute(WRITE, "0", 300)
    if kind == "slot":
        await source.drop_slot()
        share, report = await scans(relay, "resnapshot", "--yes")
        assert report["published"] == 300
        assert share < 1 + LITTLE
    await publish(relay)
    share, audit = await scans(relay, "audit", "--state", state)
    assert audit["counts"]["verified"] == 300
    assert share < 1 + LITTLE


@pytest.mark.kafka
async def test_resnapshot_to_a_compacted_topic_scans_once(
    source_of, kafka, topics, topic
):
    source = await source_of("18", "pgoutput")
    await topics.create(topic, partitions=1, configs={"cleanup.policy": "compact"})
    settings = {
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_OUTBOX__TOPIC": topic,
    }
    relay = Relay(source=source, overrides=settings)
    await relay.succeeds("init", "--yes")
    for _ in range(100):
        await source.execute(WRITE, "1 day", ROWS // 100)
    await source.execute("ANALYZE outbox")

    async def is_published():
        output = await relay.succeeds("prune", "--keep", "0s", "--dry-run", "--json")
        return json.loads(output)[0]["deleted"] == ROWS

    async with relay.process(CDC_STATUS_INTERVAL_S="1") as process:
        await process.streaming()
        await eventually(is_published, 60)
        assert await process.stop() == 0
    await source.drop_slot()
    await source.execute(WRITE, "0", 20)

    share, report = await scans(relay, "resnapshot", "--yes")

    assert report["published"] == 20
    assert share < 1 + LITTLE
