"""Rows that polling cannot select are kept, or reported as lost."""

import asyncio
import json
from dataclasses import replace

import pytest

from tests.integration.sources.polling.relays import (
    COPY,
    initialized,
    insert,
    polling_relay,
)
from tests.servers.postgres import OUTBOX, connect
from tests.servers.postgres_copies import dump, restore, upgrade
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

ROWS = "SELECT coalesce(array_agg(id::text), '{}') FROM outbox"


async def prune(relay, **changes):
    arguments = "prune", "--keep", "0s", "--yes", "--json"
    return json.loads(await relay.succeeds(*arguments, **changes))[0]


async def run_and_close(source, *statements):
    """Run statements in a session of their own, which reports its statistics."""
    async with await connect(source.dsn) as connection:
        for statement in statements:
            await connection.execute(statement)


async def test_prune_keeps_a_row_with_a_copied_txid_but_not_updated_or_savepoint_rows(
    relay,
):
    source = relay.source
    async with relay.process() as process:
        await process.streaming()
        await relay.has(await source.insert_event())
        await run_and_close(source, "UPDATE outbox SET type = 'migrated'")
        async with await connect(source.dsn) as one, one.transaction():
            await insert(one)
            async with one.transaction():
                nested = await insert(one)
        await relay.has(*nested)
        copy = await source.value(COPY)
        await relay.has(await source.insert_event())
        assert await process.stop() == 0

    done = await prune(relay)
    assert await source.value(ROWS) == [copy]
    await relay.follow(done["remedy"])
    await prune(relay)

    assert relay.ids()[4:] == [copy]
    assert await source.value(ROWS) == []


@pytest.mark.slow
async def test_updated_row_of_a_dump_is_pruned_but_a_new_row_without_txid_is_kept(
    private_postgres, source_of, tmp_path
):
    server = private_postgres("15")
    source, target = [await source_of("15", server=server) for _ in range(2)]
    relay = await initialized(source, tmp_path)
    await relay.run_once(1)
    # `cdc adopt` does this to the published rows whose txid the new cluster may reuse.
    await source.execute("UPDATE outbox SET txid = '0'")
    script = await asyncio.to_thread(dump, server, source.dsn)
    await asyncio.to_thread(restore, server, target.dsn, script)
    moved = replace(relay, source=target)
    await moved.succeeds("adopt")
    await moved.run_once(1)
    await moved.succeeds("replay", "--unproven", "--yes")
    unpolled = await target.value(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, txid)"
        " VALUES ('order', 'k', 'T', '0') RETURNING id::text"
    )

    await run_and_close(
        target, "UPDATE outbox SET type = type", "SELECT pg_stat_force_next_flush()"
    )
    await moved.run_once(1)
    await prune(moved)

    assert await target.value(ROWS) == [unpolled]


@pytest.mark.slow
async def test_updated_row_is_pruned_although_the_statistics_were_reset(relay):
    source = relay.source
    updated = await relay.run_once(1)
    await run_and_close(
        source,
        "UPDATE outbox SET type = type",
        "SELECT pg_stat_force_next_flush()",
        "SELECT pg_stat_reset()",
    )
    later = await relay.run_once(1)

    await prune(relay)

    assert relay.ids() == updated + later
    assert await source.value(ROWS) == []


@pytest.mark.slow
async def test_replay_publishes_a_row_with_a_copied_txid_after_older_queued_events(
    source_of, tmp_path
):
    source = await source_of("18")
    await source.execute(OUTBOX)
    ids = [await source.insert_event(key="k")]
    relay = await initialized(source, tmp_path)
    await relay.run_once(0)
    ids.append(await source.insert_event(key="k"))
    ids.append(await source.value(COPY.replace("'copy'", "aggregateid")))

    out = await relay.succeeds("replay", "--unproven", "--yes")
    ids += await relay.run_once(1)

    assert "2 rows published" in out
    assert relay.ids() == ids


async def test_deleted_rows_raise_an_alarm_but_rollbacks_and_retention_do_not(relay):
    source = relay.source
    emit = (
        "INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('a', '1', 't')"
    )
    both = f"{emit}; DELETE FROM outbox WHERE txid = pg_current_xact_id()"
    async with relay.process(CDC_ALARMS__INTERVAL_S="0.3") as process:
        await process.streaming()
        await run_and_close(source, emit, emit, f"BEGIN; {both}; ROLLBACK")
        await eventually(lambda: len(relay.ids()) == 2)
        await eventually(lambda: relay.position().end_lsn > 3)
        assert (await prune(relay))["deleted"]
        await run_and_close(source, both, both, both)

        await process.logged(alarm="rows_deleted")
        assert await process.metric("walferry_rows_deleted_unpolled")
        assert await process.stop() == 0

    # The count is a lower bound.
    assert 0 < relay.position().losses.deleted_rows.rows <= 3
    await relay.succeeds("adopt", "--accept-losses")
    assert not relay.position().losses.listed


async def test_rows_older_than_the_txid_column_are_allowed_for_in_the_loss_count(relay):
    """The statistics may count their inserts late, which must not look like a loss."""
    await relay.source.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, txid)"
        " SELECT 'a', '1', 't', '0' FROM generate_series(1, 3)"
    )
    async with relay.process() as process:
        await process.streaming()
        await eventually(lambda: relay.position().polling.tally)
        first = relay.position().polling.tally
        assert await process.stop() == 0

    assert first.credit == 3


@pytest.mark.parametrize("other_source", ["polling", "slot"])
async def test_prune_waits_for_a_stopped_relay(relay, tmp_path, other_source):
    source = relay.source
    other = polling_relay(source=source, path=tmp_path / "other.jsonl", name="other")
    its = {"CDC_SOURCE": other_source, "CDC_SLOT__PUBLICATION": source.slot}
    await other.succeeds("init", **its)
    ids = await relay.run_once(2)

    done = await prune(relay)

    assert sorted(await source.value(ROWS)) == sorted(ids)
    assert "cdc destroy" in done["warnings"][0]
    if other_source == "polling":
        async with other.process(**its) as process:
            await other.has(*ids)
            assert await process.stop() == 0
    else:
        await source.execute("SELECT pg_drop_replication_slot(%s)", source.slot)
    assert (await prune(relay))["deleted"] == 2


async def assert_prune_keeps_only(relay, copy):
    await relay.run_once(1)
    await prune(relay)
    assert await relay.source.value(ROWS) == [copy]


@pytest.mark.slow
@pytest.mark.parametrize("setup", ["updated table", "no position"])
async def test_row_inserted_with_a_copied_txid_before_the_first_start_is_kept(
    source_of, tmp_path, setup
):
    source = await source_of("18")
    await source.execute(OUTBOX)
    if setup == "updated table":
        await source.execute("VACUUM FULL outbox")
    relay = await initialized(source, tmp_path)
    if setup == "no position":  # as after `cdc init --print`
        relay.sidecar.unlink()
    copy = await relay.source.value(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, txid)"
        " VALUES ('order', 'copy', 'Placed', '3') RETURNING id::text"
    )

    await assert_prune_keeps_only(relay, copy)


@pytest.mark.slow
async def test_rows_that_a_slot_has_published_are_not_suspected_of_a_copied_txid(relay):
    source = relay.source
    unused = await source.value("SELECT pg_current_xact_id()::text")
    await relay.run_once(1)
    copy = await source.value(COPY.replace("txid FROM", f"'{unused}' FROM"))
    await relay.succeeds("switch", "slot", "--yes")
    async with await connect(source.dsn) as one, one.transaction():
        await insert(one)
        async with one.transaction():
            await insert(one)
    await relay.succeeds("switch", "polling", "--yes")

    await assert_prune_keeps_only(relay, copy)


@pytest.mark.slow
@pytest.mark.parametrize("xids_coincide", [False, True])
async def test_source_switch_is_refused_after_a_restore_and_loses_no_unpublished_event(
    private_postgres, source_of, tmp_path, xids_coincide
):
    """``cdc switch`` works on a restored dump only once ``cdc adopt`` has been run."""
    old, new = private_postgres("15"), private_postgres("15")
    source, target = [await source_of("15", server=one) for one in (old, new)]
    relay = await initialized(source, tmp_path)
    ids = await relay.run_once(1)
    for _ in range(200):  # so that the new cluster has yet to assign the next txid
        await source.execute("SELECT pg_current_xact_id()")
    ids.append(await source.insert_event())
    script = await asyncio.to_thread(dump, old, source.dsn)
    await asyncio.to_thread(restore, new, target.dsn, script)
    # The restoring transaction may happen to have the id that wrote the last poll.
    txid = "DEFAULT" if xids_coincide else "'3'"
    await target.execute(f"UPDATE walferry_poll SET txid = {txid}")
    moved = replace(relay, source=target)

    assert "cdc recover" in await moved.output("run", code=4)
    assert "cdc recover" in await moved.output("switch", "slot", "--yes", code=4)
    for _ in range(300):  # the application takes the new cluster past that txid
        await target.execute("SELECT pg_current_xact_id()")
    await moved.succeeds("adopt")
    await moved.succeeds("switch", "slot", "--yes")

    assert moved.ids() == ids


@pytest.mark.slow
async def test_pg_upgrade_is_not_mistaken_for_a_restore_because_of_a_copied_txid(
    private_postgres, source_of, tmp_path
):
    old, new = private_postgres("15"), private_postgres("15")
    source = await source_of("15", server=old)
    relay = await initialized(source, tmp_path)
    ids = await relay.run_once(1)
    await source.execute(COPY.replace("txid FROM", "'9999999' FROM"))
    ids.append(await source.insert_event())
    await source.disconnect()

    await asyncio.to_thread(upgrade, old, new)
    moved = relay.on(new)
    try:
        ids += await moved.run_once(1)
    finally:
        await moved.source.disconnect()

    assert moved.ids() == ids
