"""A row with a copied ``txid`` stays until a replay, whatever happens to the table."""

import asyncio
import json
import re
from contextlib import closing

import pytest

from tests.integration.sources.polling.relays import COPY, initialized, insert
from tests.servers.postgres import OUTBOX, connect
from tests.servers.postgres_copies import promote, standby_of
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

ROWS = "SELECT coalesce(array_agg(id::text), '{}') FROM outbox"
IMPORT = "INSERT INTO outbox SELECT * FROM imported RETURNING id::text"
WITHOUT_SEQ = """
INSERT INTO outbox (aggregatetype, aggregateid, type, txid, seq)
VALUES ('order', 'copy', 'Placed', '0', 0) RETURNING id::text
"""
CHANGES = {
    "other row": "UPDATE outbox SET type = type WHERE aggregateid <> 'copy'",
    "all rows": "UPDATE outbox SET type = type",
    "rewrite": "ALTER TABLE outbox ADD noise real DEFAULT random()",
    "vacuum full": "VACUUM FULL outbox",
}


async def load(source):
    """Write a row to another table, with a txid that the next poll passes."""
    await source.execute(
        "CREATE TABLE imported (LIKE outbox INCLUDING ALL);"
        " INSERT INTO imported (aggregatetype, aggregateid, type)"
        " VALUES ('order', 'copy', 'Placed')"
    )


async def change(source, statement):
    async with await connect(source.dsn) as connection:
        await connection.execute(statement)
        await connection.execute("SELECT pg_stat_force_next_flush()")
        await connection.execute("SELECT")


async def prune(relay):
    out = await relay.succeeds("prune", "--keep", "0s", "--yes", "--json")
    return json.loads(out)[0]


async def assert_kept_until_a_replay(relay, copy):
    done = await prune(relay)
    assert await relay.source.value(ROWS) == [copy]
    assert copy not in relay.ids()

    await relay.follow(done["remedy"])
    await prune(relay)

    assert relay.ids().count(copy) == 1
    assert await relay.source.value(ROWS) == []


@pytest.mark.parametrize("polls_in_between", [False, True])
@pytest.mark.parametrize("kind", CHANGES)
async def test_row_with_a_copied_txid_is_not_pruned_after_a_migration(
    relay, kind, polls_in_between
):
    source = relay.source
    await relay.run_once(1)
    await load(source)
    await relay.run_once(1)
    await relay.run_once(0)
    copy = await source.value(IMPORT)
    if polls_in_between:
        await relay.run_once(1)

    await change(source, CHANGES[kind])
    await relay.run_once(1)

    await assert_kept_until_a_replay(relay, copy)


@pytest.mark.parametrize("kind", CHANGES)
@pytest.mark.parametrize("deleter", ["prune", "application"])
async def test_row_with_a_copied_txid_is_not_pruned_after_a_deletion_and_a_migration(
    relay, deleter, kind
):
    source = relay.source
    await load(source)
    await relay.run_once(1)
    await (prune(relay) if deleter == "prune" else change(source, "TRUNCATE outbox"))
    copy = await source.value(IMPORT)
    await relay.run_once(1)

    await change(source, CHANGES[kind])
    await relay.run_once(1)

    await assert_kept_until_a_replay(relay, copy)


async def test_row_with_a_copied_txid_is_kept_if_a_deleted_row_differs_only_in_its_id(
    relay,
):
    await relay.run_once(1)
    copy = await relay.source.value(
        "WITH gone AS (DELETE FROM outbox RETURNING *)"
        " INSERT INTO outbox (aggregatetype, aggregateid, type, txid, seq)"
        " SELECT aggregatetype, aggregateid, type, txid, seq FROM gone"
        " RETURNING id::text"
    )

    await change(relay.source, CHANGES["all rows"])
    await relay.run_once(1)

    await assert_kept_until_a_replay(relay, copy)


@pytest.mark.parametrize("command", ["replay --unproven --yes", "switch slot --yes"])
async def test_printed_remedy_publishes_a_row_with_a_txid_from_a_busier_cluster(
    relay, command
):
    source = relay.source
    await relay.run_once(1)
    copy = await source.value(COPY.replace("txid FROM", "'2000000000' FROM"))

    code, _, error = await relay.cdc(*command.split())
    assert code == 3
    await source.execute(re.search("UPDATE [^;]+;", error)[0])
    await relay.succeeds(*command.split())
    if command.startswith("switch"):
        await relay.succeeds("replay", "--unproven", "--yes", CDC_SOURCE="slot")

    assert relay.ids().count(copy) == 1


async def test_running_relay_detects_a_copied_txid_in_a_row_that_is_updated_at_once(
    relay,
):
    source = relay.source
    async with relay.process() as process:
        await process.streaming()
        await load(source)
        await relay.has(await source.insert_event())
        await change(source, f"{IMPORT}; UPDATE outbox SET type = type")
        copy = await source.value("SELECT id::text FROM imported")
        await relay.has(await source.insert_event())
        assert await process.stop() == 0

    await relay.follow((await prune(relay))["remedy"])

    assert relay.ids().count(copy) == 1


async def test_pruning_tells_a_row_with_a_copied_txid_from_one_written_in_a_savepoint(
    relay,
):
    """In both, ``xmin`` differs from ``txid``; only the first is kept."""
    source = relay.source
    async with await connect(source.dsn) as one, one.transaction():
        await insert(one)
        for _ in range(200):
            await source.execute("SELECT pg_current_xact_id()")
        async with one.transaction():
            await insert(one)
    await load(source)
    await relay.run_once(1)
    await relay.run_once(0)

    copy = await source.value(IMPORT)
    await relay.run_once(1)

    await assert_kept_until_a_replay(relay, copy)


async def test_replay_publishes_a_row_with_a_copied_txid_that_the_relay_has_not_seen(
    relay,
):
    await load(relay.source)
    await relay.run_once(1)
    await relay.source.execute("DELETE FROM outbox")
    copy = await relay.source.value(IMPORT)

    await relay.succeeds("replay", "--unproven", "--yes")
    await relay.run_once(1)
    await prune(relay)

    assert relay.ids().count(copy) == 1
    assert await relay.source.value(ROWS) == []


async def test_published_rows_do_not_become_unproven_by_an_update_that_is_not_counted(
    relay,
):
    """The statistics miss the UPDATE, yet ``replay --unproven`` resends nothing."""
    await relay.run_once(3)
    await relay.source.execute(f"SET LOCAL track_counts = off; {CHANGES['all rows']}")
    relay.path.write_text("")  # or the replay would omit what the sink holds

    await relay.succeeds("replay", "--unproven", "--yes")

    assert relay.ids() == []


async def test_imported_row_that_resembles_a_restored_one_is_kept_after_an_update(
    source_of, tmp_path
):
    """Such a row has a txid of 0 and a seq from before the relay began."""
    source = await source_of("18")
    relay = await initialized(source, tmp_path, CDC_NAME="earlier")
    await relay.succeeds("destroy", "--yes", CDC_NAME="earlier")
    await insert(await source.open(), 3)
    await relay.succeeds("init")
    await relay.run_once(1)
    await relay.succeeds("replay", "--unproven", "--yes")
    await load(source)
    await source.execute("UPDATE imported SET txid = '0'")
    copy = await source.value(IMPORT)

    await change(source, CHANGES["all rows"])
    await relay.run_once(1)

    await assert_kept_until_a_replay(relay, copy)


async def test_row_with_a_copied_txid_is_kept_after_a_switch_to_a_slot_and_an_update(
    relay,
):
    source = relay.source
    await load(source)
    await relay.run_once(1)
    copy = await source.value(IMPORT)
    await relay.succeeds("switch", "slot", "--yes")
    relay.overrides["CDC_SOURCE"] = "slot"

    await change(source, CHANGES["all rows"])
    await relay.run_once(1)
    await prune(relay)

    assert copy in await source.value(ROWS)


async def test_row_with_a_copied_txid_from_a_slow_transaction_is_replayed_after_switch(
    relay,
):
    source = relay.source
    async with await connect(source.dsn) as one, one.transaction():
        await one.execute("SELECT pg_current_xact_id()")
        await load(source)
        await relay.run_once(1)
        await one.execute(IMPORT)
    await relay.succeeds("switch", "slot", "--yes")
    relay.overrides["CDC_SOURCE"] = "slot"

    await change(source, CHANGES["all rows"])
    await relay.run_once(1)

    copy = await source.value("SELECT id::text FROM imported")
    await relay.succeeds("replay", "--unproven", "--yes")
    assert relay.ids().count(copy) == 1


async def test_replay_leaves_a_row_with_a_copied_txid_unproven_if_it_is_uncommitted(
    relay,
):
    """That row is in an open savepoint; a later, committed one is published."""
    source = relay.source
    await relay.run_once(1)
    async with await connect(source.dsn) as one, one.transaction():
        async with one.transaction():
            # Without a seq, the limits of the replay decide, not a receipt.
            cursor = await one.execute(WITHOUT_SEQ)
            unseen = (await cursor.fetchone())["id"]
        seen = await source.value(COPY)
        await relay.succeeds("replay", "--unproven", "--yes")
    await relay.run_once(1)

    assert seen in relay.ids()
    await assert_kept_until_a_replay(relay, unseen)


@pytest.mark.parametrize("when", ["running", "stopped", "before a replay"])
async def test_deleting_published_rows_while_importing_others_raises_no_loss_alarm(
    relay, when
):
    source = relay.source
    await source.execute("CREATE TABLE imported (LIKE outbox INCLUDING ALL)")
    emit = "INSERT INTO {} (aggregatetype, aggregateid, type) SELECT 'a', '1', 't'"
    await source.execute(f"{emit.format('imported')} FROM generate_series(1, 99)")
    async with relay.process() as process:
        await process.streaming()
        await change(source, emit.format("outbox"))
        await eventually(relay.ids)
        assert await process.stop() == 0
    await relay.run_once(0)
    both = f"DELETE FROM outbox; {IMPORT}"

    if when != "running":
        await change(source, both)
    if when == "before a replay":
        await relay.succeeds("replay", "--unproven", "--yes")
    async with relay.process() as process:
        await process.streaming()
        if when == "running":
            await change(source, both)

        async def has_seen_the_delete():
            await relay.has(await source.insert_event())
            return relay.position().polling.tally.counters.deleted

        await eventually(has_seen_the_delete, 30)
        assert await process.stop() == 0

    assert relay.position().losses.deleted_rows is None


async def test_rows_of_an_added_table_are_not_mistaken_for_rows_with_a_copied_txid(
    source_of, tmp_path
):
    source = await source_of("18")
    await source.execute(f"{OUTBOX}; {OUTBOX.replace('outbox', 'other')}")
    both = {"CDC_OUTBOX__TABLES": "public.outbox,public.other"}
    relay = await initialized(source, tmp_path, CDC_NAME="setup", **both)
    await relay.succeeds("destroy", "--yes", CDC_NAME="setup", **both)
    await relay.succeeds("init")
    await source.execute(
        "INSERT INTO other (aggregatetype, aggregateid, type) VALUES ('a', '1', 't')"
    )
    await relay.run_once(1)
    await relay.run_once(0)

    await relay.run_once(1, **both)
    await change(source, "UPDATE other SET type = type")
    await relay.run_once(1, **both)
    await relay.succeeds("prune", "--keep", "0s", "--yes", **both)

    assert await source.value("SELECT count(*) FROM other") == 0


async def test_replay_on_the_old_primary_does_not_make_a_row_of_the_new_one_prunable(
    private_postgres, source_of, tmp_path
):
    """The row has a copied ``txid`` and is inserted after the failover."""
    primary = private_postgres("15")
    relay = await initialized(await source_of("15", server=primary), tmp_path)
    await relay.run_once(1)
    with closing(await asyncio.to_thread(standby_of, primary)) as standby:
        await asyncio.to_thread(standby.start)
        await asyncio.to_thread(promote, standby)
        for _ in range(200):
            await relay.source.execute("SELECT pg_current_xact_id()")
        await relay.succeeds("replay", "--unproven", "--yes")
        await relay.run_once(1)
        moved = relay.on(standby)
        try:
            await moved.succeeds("adopt")
            copy = await moved.source.value(WITHOUT_SEQ)
            await moved.run_once(1)

            await assert_kept_until_a_replay(moved, copy)
        finally:
            await moved.source.disconnect()
