"""A restored server without its slot reuses LSNs and xids, and no stream shows that."""

import asyncio

import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.sources.slot.test_agreement_history import (
    FOREIGN_WAL,
    INSERT,
    USE_XIDS,
    copied,
    put_back,
)
from tests.integration.sources.slot.test_restart_proof import COPY_SLOT, put_slot_back
from tests.relays.harness import OPERATOR
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.servers.postgres_copies import base_backup
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

CREATE_SLOT = "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')"
DROP_SLOTS = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
FLUSHED_WAL = FOREIGN_WAL.replace("false", "true")
NEXT_SEGMENT = "SELECT pg_switch_wal()"


@pytest.fixture(params=["15", "18"])
async def shop(request, private_postgres, source_of, tmp_path):
    """A relay that has published three events, whose rows are deleted."""
    source = await source_of(request.param, server=private_postgres(request.param))
    settings = {"CDC_STATUS_INTERVAL_S": "0.2"}
    shop = FileRelay(source=source, path=tmp_path / "events", overrides=settings)
    await shop.succeeds("init", "--yes")
    await shop.run_once()
    await source.execute("DELETE FROM outbox")
    await source.slot_at_rest()
    return shop


async def write_other_wal(source, *, segments, xid_rounds):
    for _ in range(segments):
        await source.fetch(FLUSHED_WAL)
        await source.fetch(NEXT_SEGMENT)
    for _ in range(xid_rounds):
        await source.execute(USE_XIDS)
    await source.fetch(FLUSHED_WAL)


async def pass_other_wal(shop):
    """Move the relay's position and horizon on, without an event."""
    await write_other_wal(shop.source, segments=2, xid_rounds=1)
    used = await shop.source.value("SELECT pg_current_xact_id()::text::int8")

    async def has_passed():
        await shop.source.fetch("SELECT pg_logical_emit_message(true, 'tick', '')")
        return (shop.position().coverage.horizon or 0) > used

    async with shop.process() as relay:
        await eventually(has_passed)
        assert await relay.stop() == 0
    await shop.source.disconnect()


async def assert_stops_after_a_lock(shop):
    """A table that cannot be read yet is not taken as a lack of evidence."""
    async with await connect(shop.source.dsn) as holder:
        await holder.execute("BEGIN; LOCK outbox")
        async with shop.process(with_http=False) as relay:
            await eventually(lambda: "retrying" in relay.stderr)
            await holder.execute("ROLLBACK")
            assert await relay.exited(30.0) == OPERATOR, relay.stderr


@pytest.mark.parametrize("evidence", ["end of recovery", "row's time", "slot's xid"])
async def test_slot_created_behind_the_position_stops_the_relay(shop, evidence):
    if evidence == "end of recovery":
        copy = base_backup(shop.source.server)
    else:
        copy = await copied(shop)
    await pass_other_wal(shop)
    shop.source.server.stop()

    async with put_back(copy, shop) as there:
        source, stored = there.source, there.position()
        await source.fetch(DROP_SLOTS)
        if evidence == "slot's xid":
            await write_other_wal(source, segments=0, xid_rounds=3)
        missed = await source.value(INSERT)
        if evidence != "row's time":
            await source.execute("UPDATE outbox SET created_at = '2020-01-01'")
        await source.fetch(CREATE_SLOT, source.slot)
        await write_other_wal(source, segments=3, xid_rounds=2)
        assert stored.last_transaction.end_lsn < await there.slot_at() < stored.end_lsn

        if evidence == "row's time":
            await assert_stops_after_a_lock(there)
        assert "cdc recover" in await there.refuses()
        await there.cdc("prune", "--keep", "1s", "--yes")
        await there.succeeds("resnapshot", "--all", "--yes")
        later = await there.run_once(1)

    assert shop.ids()[3:] == [missed, *later]


@pytest.mark.parametrize("obstacle", ["no usable time", "no privilege"])
async def test_relay_warns_if_it_cannot_check_the_outbox_for_signs_of_a_restore(
    shop, obstacle
):
    copy = await copied(shop)
    await pass_other_wal(shop)
    shop.source.server.stop()

    async with put_back(copy, shop) as there:
        source, changes = there.source, {}
        await source.fetch(DROP_SLOTS)
        missed = await source.value(INSERT)
        if obstacle == "no usable time":
            await source.execute("UPDATE outbox SET created_at = '2999-01-01'")
        else:
            await source.execute("CREATE ROLE streamer LOGIN REPLICATION")
            changes = {"CDC_POSTGRES__DSN": make_conninfo(source.dsn, user="streamer")}
        await source.fetch(CREATE_SLOT, source.slot)
        await write_other_wal(source, segments=3, xid_rounds=2)

        async with there.process(**changes) as relay:
            await relay.streaming()
            warning = await relay.logged(event="slot_unverified")
            assert await relay.stop() == 0
        await there.follow(f"{warning['remedy']} --yes")

    assert shop.ids()[3:] == [missed]


async def test_slot_that_a_crash_moved_back_is_accepted_after_another_restart(shop):
    """Not even a published row that is dated in the future counts as evidence."""
    source = shop.source
    future = await source.value(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)"
        " VALUES ('order', 'k', 'T', now() + interval '2 hours') RETURNING id::text"
    )
    await pass_other_wal(shop)
    await source.slot_at_rest()
    await source.fetch(COPY_SLOT, source.slot, "behind")
    await pass_other_wal(shop)
    await source.slot_at_rest()
    await put_slot_back(source, "behind")
    waiting = await source.value(INSERT)
    await source.disconnect()
    for mode in ("immediate", "fast"):
        await asyncio.to_thread(source.server.restart, mode)
    stored = shop.position()
    assert stored.last_transaction.end_lsn < await shop.slot_at() < stored.end_lsn

    later = await shop.run_once(1)

    assert shop.ids()[3:] == [future, waiting, *later]


async def test_open_transaction_below_the_horizon_shows_a_restore(shop):
    copy = await copied(shop)
    await pass_other_wal(shop)
    shop.source.server.stop()
    state = shop.path.with_name("state")

    async with put_back(copy, shop) as there:
        await there.source.fetch(DROP_SLOTS)
        async with await connect(there.source.dsn) as writer, writer.transaction():
            slow = (await (await writer.execute(INSERT)).fetchone())["id"]
            await write_other_wal(there.source, segments=3, xid_rounds=2)

            await there.output("audit", "--state", str(state), code=OPERATOR)
            refusal = await there.output("resnapshot", "--dry-run", code=OPERATOR)

        assert not state.exists()
        await there.follow(refusal)

    assert shop.ids()[3:] == [slow]
