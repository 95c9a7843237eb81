"""A horizon stays valid across transaction id wraparound."""

import asyncio
lazy from collections.abc import Awaitable, Callable

import psycopg

from cdc.local.processes import run
from cdc.table.snapshot.bounds import Bounds
from slots.catalog import create_slot_with_snapshot
from tests.integration.table.snapshot.snapshots import events_of, keys, opened
from tests.relays.in_process import relay_source
from walferry_base.postgres import connect
lazy from cdc.local import LocalPostgres
lazy from tests.servers.postgres import Source

EPOCH = 1 << 32
NEXT = EPOCH - 100
# Transactions per pg_xact segment: two bits each, in 32 pages of 8 KiB (slru.h,
# clog.c).
IN_ONE_FILE = 32 * 8192 * 4
FILE_BYTES = 32 * 8192


def set_next_transaction(server: LocalPostgres) -> None:
    """Freeze all rows, then move the next xid to near the end of epoch 6."""
    for database in ("postgres", "template1"):
        with psycopg.connect(server.dsn(database), autocommit=True) as connection:
            connection.execute("VACUUM (FREEZE)")
    server.stop()
    server.put(f"pg_xact/{NEXT // IN_ONE_FILE:04X}", "\0" * FILE_BYTES)
    moved = ["-e", "6", "-x", str(NEXT), "-u", str(NEXT - 100)]
    program = [server._path("pg_resetwal"), *moved, "-D", str(server.data_dir)]
    run(program, account=server._account)
    server.start()


async def test_rows_stay_in_order_across_xid_wraparound(
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    server = private_postgres("18")
    await asyncio.to_thread(set_next_transaction, server)
    source = await source_of("18", "pgoutput", server=server)
    await source.create_outbox()
    await source.drop_slot()
    relay = relay_source(source)
    await source.insert_event("order", "old")
    async with opened(relay) as before:
        horizon = before.xmin
    names = [f"new-{number}" for number in range(150)]
    for name in names:
        await source.insert_event("order", name)

    async with opened(relay) as after:
        assert horizon // EPOCH == 6
        assert after.xmax // EPOCH == 7
        assert keys(await events_of(after, relay, Bounds())) == ["old", *names]
        assert keys(await events_of(after, relay, Bounds(horizon=horizon))) == names
    async with (
        await connect(relay.target, replication=True) as line,
        await connect(relay.target) as connection,
    ):
        made = await create_slot_with_snapshot(
            line, connection, source.slot, plugin="pgoutput", timeout_s=20
        )
        async with opened(relay, made.snapshot_name) as exported:
            assert exported.xmin // EPOCH == 7
            events = await events_of(exported, relay, Bounds(horizon=horizon))
            assert keys(events) == names
