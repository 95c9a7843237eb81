"""The rows of an attached partition are kept if the statistics show no UPDATE."""

import json

import pytest

from tests.integration.retention.attaching import (
    INSERT,
    PARTITIONED,
    ROWS,
    assert_kept_until_replayed,
    attach,
    load,
    prune,
)
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

UNCOUNTED_UPDATE = "SET track_counts = off; UPDATE {} SET type = type"
IN_LOCAL_TIME = """
CREATE TABLE outbox (
    id uuid DEFAULT gen_random_uuid(), aggregatetype text, aggregateid text, type text,
    payload jsonb, headers jsonb,
    created_at timestamp DEFAULT (now() AT TIME ZONE '{}')
) PARTITION BY LIST (aggregatetype);
CREATE TABLE orders PARTITION OF outbox FOR VALUES IN ('order')
"""
LOAD_INVOICE = """
INSERT INTO invoices (aggregatetype, aggregateid, type) VALUES ('invoice', '1', 'sent')
RETURNING id::text
"""


@pytest.fixture(params=["slot", "polling"])
def relay_on(request, source_of, tmp_path):
    async def start(outbox):
        source = await source_of("18")
        await source.execute(outbox)
        path, overrides = tmp_path / "events.jsonl", {"CDC_SOURCE": request.param}
        relay = FileRelay(source=source, path=path, overrides=overrides)
        await relay.succeeds("init")
        await relay.run_once(1)
        return relay

    return start


async def test_attached_rows_are_kept_while_the_statistics_do_not_show_their_update(
    relay_on,
):
    relay = await relay_on(PARTITIONED)
    row = await load(await relay.source.open(), 2000)
    await relay.source.execute(attach(2000))
    await relay.run_once(1)
    await relay.source.execute(UNCOUNTED_UPDATE.format("y2000"))

    await assert_kept_until_replayed(relay, row)


@pytest.mark.parametrize("zone", ["Asia/Tokyo", "America/Los_Angeles"])
async def test_updated_attached_rows_are_kept_if_the_time_column_is_in_local_time(
    relay_on, zone
):
    relay = await relay_on(IN_LOCAL_TIME.format(zone))
    source = relay.source
    await source.execute("CREATE TABLE invoices (LIKE outbox INCLUDING DEFAULTS)")
    row = await source.value(LOAD_INVOICE)
    await source.execute(
        "ALTER TABLE outbox ATTACH PARTITION invoices FOR VALUES IN ('invoice')"
    )
    await relay.run_once(1)
    await source.execute(UNCOUNTED_UPDATE.format("invoices"))

    await assert_kept_until_replayed(relay, row)


@pytest.mark.parametrize("relay_on", ["slot"], indirect=True)
async def test_relay_starts_while_a_migration_locks_an_attached_partition(relay_on):
    relay = await relay_on(PARTITIONED)
    source = relay.source
    await source.execute("CREATE TABLE y2000 (LIKE outbox INCLUDING DEFAULTS)")
    await source.execute(attach(2000))
    await relay.run_once(1)

    async with await connect(source.dsn) as migration, migration.transaction():
        await migration.execute("TRUNCATE y2000")
        (event,) = await relay.run_once(1)

    assert relay.ids().count(event) == 1


async def test_partition_that_was_attached_empty_is_pruned_after_an_update(relay_on):
    relay = await relay_on(PARTITIONED)
    source = relay.source
    await source.execute("CREATE TABLE y2000 (LIKE outbox INCLUDING DEFAULTS)")
    await source.execute(attach(2000))
    await relay.run_once(1)
    row = await source.value(INSERT.format("outbox"))
    await source.execute("UPDATE y2000 SET type = type")
    await source.execute("SELECT pg_stat_force_next_flush()")

    async def is_pruned():
        await relay.run_once(1)
        assert not (await prune(relay))["unproven"]
        return row not in await source.value(ROWS)

    await eventually(is_pruned)
    assert row in relay.ids()


@pytest.mark.parametrize("year", [1899, 2000])
async def test_audit_calls_an_updated_row_unproven_whatever_its_date(relay_on, year):
    relay = await relay_on(PARTITIONED)
    source = relay.source
    await relay.succeeds("init", "--upgrade")
    await load(await source.open(), year)
    await source.execute(f"SET track_counts = off; UPDATE y{year} SET txid = '0'")
    await source.execute(attach(year))
    await relay.run_once(1)
    await source.execute(UNCOUNTED_UPDATE.format(f"y{year}"))
    await relay.run_once(1)

    counts = json.loads(await relay.succeeds("audit", "--json"))["counts"]

    assert (counts["unproven"], counts["missing"]) == (1, 0)
