"""Every published row gets a receipt, which lasts as long as the row."""

import json

import pytest

from cdc.sources.polling.queries.outbox import ONE_QUERY_ROWS
from cdc.sources.polling.queries.transactions import STEP_ROWS
from tests.integration.sources.polling.relays import COPY, insert
from tests.integration.sources.polling.test_backlog import BULK
from tests.integration.sources.polling.test_copied_rows import ROWS, change, prune
from tests.servers.postgres import connect
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

RECEIPTS = """
SELECT coalesce(sum(jsonb_array_length(tables -> 'rows')), 0) FROM walferry_poll
"""
UPDATE = "UPDATE outbox SET type = type"


async def publish(relay, rows):
    async with relay.process() as process, await connect(relay.source.dsn) as one:
        async with one.transaction(), one.transaction():
            ids = await insert(one, rows)
        await relay.has(ids[-1])
        assert await process.stop() == 0


async def forget_receipts(relay):
    """Leave the state that 0.2.0 stores."""
    await relay.source.execute("DELETE FROM walferry_poll WHERE tables ? 'rows'")
    stored = json.loads(relay.sidecar.read_text())
    del stored[relay.name]["position"]["receipts"]
    relay.sidecar.write_text(json.dumps(stored))


async def unproven(relay):
    out = await relay.succeeds("prune", "--keep", "0s", "--dry-run", "--json")
    return json.loads(out)[0]["unproven"]


@pytest.mark.slow
@pytest.mark.parametrize("rows", [3, pytest.param(65_000, marks=pytest.mark.slow)])
async def test_upgrade_adds_receipts_for_published_rows_but_not_for_a_copied_txid(
    relay, rows
):
    await publish(relay, rows)
    await forget_receipts(relay)
    await relay.source.execute(COPY)

    async with relay.process() as process:
        await process.streaming()
        await eventually(lambda: relay.position().polling.receipts.is_backfilled, 30)
        assert await process.stop() == 0
    await change(relay.source, UPDATE)
    await relay.run_once(1)

    assert await unproven(relay) == 1


@pytest.mark.slow
@pytest.mark.parametrize("publisher", ["replay", "slot"])
async def test_row_published_by_a_slot_or_a_replay_is_still_pruned_after_an_update(
    relay, publisher
):
    """The row has a copied ``txid``, so polling itself never reads it."""
    source = relay.source
    await relay.run_once(1)
    if publisher == "slot":
        await relay.succeeds("switch", "slot", "--yes")
        assert await source.value(RECEIPTS) == 0
    copy = await source.value(COPY)
    words = ("switch", "polling") if publisher == "slot" else ("replay", "--unproven")
    await relay.succeeds(*words, "--yes")

    await change(source, UPDATE)
    await relay.run_once(1)
    await prune(relay)

    assert relay.ids().count(copy) == 1
    assert await source.value(ROWS) == []


async def test_receipts_of_deleted_rows_are_removed_even_if_many_older_rows_remain(
    relay,
):
    source, kept = relay.source, 64 * 600 - 1  # more blocks than one step sweeps
    await publish(relay, kept)
    await publish(relay, 1000)
    assert await source.value(RECEIPTS) == kept + 1000

    async def are_swept():
        return await source.value(RECEIPTS) == kept

    async with relay.process() as process:
        await process.streaming()
        await change(source, f"DELETE FROM outbox WHERE seq > {kept}")
        await eventually(are_swept, 30)
        assert await process.stop() == 0

    assert await unproven(relay) == 0


@pytest.mark.slow
async def test_idle_relay_lets_retention_delete_updated_rows(relay):
    async def is_pruned():
        return (await prune(relay))["deleted"]

    await relay.run_once(1)
    async with relay.process() as process:
        await process.streaming()
        await change(relay.source, UPDATE)
        await eventually(is_pruned, 30)

    assert await relay.source.value(ROWS) == []


async def test_backfill_of_a_table_without_statistics_reads_each_row_once(relay):
    source, rows = relay.source, 200_000
    await change(
        source,
        "ALTER TABLE outbox SET (autovacuum_enabled = off);"
        " INSERT INTO outbox (aggregatetype, aggregateid, type, txid)"
        " SELECT 'a', '1', 't', (3 + n / 2000)::text::xid8"
        f" FROM generate_series(1, {rows}) n",
    )
    await relay.run_once(1)
    await forget_receipts(relay)

    await relay.succeeds("replay", "--unproven", "--yes")

    async def index_reads():
        read = await source.value(
            "SELECT sum(idx_tup_read) FROM pg_stat_user_indexes"
            " WHERE relname = 'outbox'"
        )
        return read >= rows and read

    assert await source.value(RECEIPTS) == rows + 1
    assert await eventually(index_reads) < 5 * rows


@pytest.mark.slow
async def test_every_page_of_a_backlog_gets_receipts_across_a_kill(relay):
    source, rows = relay.source, ONE_QUERY_ROWS + 10_000
    await relay.run_once(1)
    for _ in range(rows // 10_000):
        await source.execute(BULK.format("outbox", 10_000))

    async def is_halfway():
        return await process.metric("walferry_events_published_total") > STEP_ROWS

    async with relay.process() as process:
        await process.streaming()
        await eventually(is_halfway, 60)
        await process.kill()
    async with relay.process():
        await eventually(lambda: relay.position().end_lsn > rows, 120)

    assert await source.value(RECEIPTS) == rows + 1
