"""Sizes: the table space and WAL that an event takes, and a relay's connections.

None of them depends on the speed of the machine.
"""

import asyncio
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

import psycopg

from bench.events import PAYLOAD_BYTES, Events
from bench.fleet import run_until, settled_backends
from bench.process import fresh_folder
from bench.source import Source
from bench.table import Table
from bench.walferry import init
lazy from bench.session import Session

_PAYLOAD_BYTES: Final = (100, 300, 1_000, 1_500, 3_000, 20_000)
"""Postgres moves the last two to the TOAST table."""

_AFTER_CHECKPOINT: Final = 50
"""So few events that nearly each one is the first to change its page of the index."""


async def sizes(session: Session) -> None:
    """Measure the default table, with one event per transaction."""
    report, address = session.report, session.broker.address
    async with Source("18", address) as source:
        report.version("Postgres 18", source.release)
        await _disk(session, source)
        await source.execute("CREATE DATABASE relay")
        dsn = psycopg.conninfo.make_conninfo(source.dsn, dbname="relay")
        await init(dsn, address, slot="sizes")
        alone, both = await asyncio.to_thread(_connections, source.dsn, dsn, address)
    with report.table(Table(title="Connections", head=("of", "number"))) as table:
        table.add("a leader", str(alone))
        table.add("a leader and a standby", str(both))


async def _disk(session: Session, source: Source) -> None:
    count = session.options.events // 5
    measured = []
    for size in _PAYLOAD_BYTES:
        events = Events.about(count * PAYLOAD_BYTES // max(size, PAYLOAD_BYTES), 1)
        await source.execute("TRUNCATE public.outbox")
        sizes = await _bytes_per_event(source, replace(events, payload_bytes=size))
        measured.append(sizes)
    note = (
        f"{count:,} events, or fewer if they exceed 1 KB, one per transaction, with"
        " random ids. A checkpoint precedes each VACUUM and the DELETE."
    )
    head = "payload", *(f"{size:,}" for size in _PAYLOAD_BYTES)
    table = Table(title="Bytes per event", head=head, notes=[note])
    with session.report.table(table):
        for what in measured[0]:
            table.add(what, *(f"{sizes[what]:,.0f}" for sizes in measured))


async def _bytes_per_event(source: Source, events: Events) -> dict[str, float]:
    async def wal_of(*statements: str) -> int:
        # After a checkpoint, Postgres logs the whole of each page that changes.
        await source.execute("CHECKPOINT")
        begin = await source.execute("SELECT pg_current_wal_insert_lsn()::text")
        for statement in statements:
            await source.execute(statement)
        end = await source.execute("SELECT pg_current_wal_insert_lsn()::text")
        return await source.wal_between(begin, end)

    few = replace(events, count=_AFTER_CHECKPOINT)
    written = await wal_of(*events.statements())
    stored = await source.execute("SELECT pg_total_relation_size('public.outbox')")
    vacuumed = await wal_of("VACUUM public.outbox")
    at_worst = await wal_of(*few.statements())
    deleted = await wal_of("DELETE FROM public.outbox")
    deleted += await wal_of("VACUUM (TRUNCATE false) public.outbox")
    return {
        "table and indexes": stored / events.count,
        "WAL of the insert": written / events.count,
        "WAL of an insert just after a checkpoint": at_worst / few.count,
        "WAL of the first VACUUM": vacuumed / events.count,
        "WAL of the DELETE and its VACUUM": deleted / (events.count + few.count),
    }


def _connections(server_dsn: str, dsn: str, bootstrap_servers: str) -> list[int]:
    """Count the connections of an idle leader, and again once it has a standby."""
    settings = {
        "CDC_POSTGRES__DSN": dsn,
        "CDC_NAME": "sizes",
        "CDC_SLOT__NAME": "sizes",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": bootstrap_servers,
        "CDC_LOG__FORMAT": "console",
    }
    counts = []
    with ExitStack() as stack:
        connection = stack.enter_context(psycopg.connect(server_dsn, autocommit=True))
        for ready in ("Connected", "Standing by"):
            run_until(ready, settings, stack.enter_context(fresh_folder()), stack)
            counts.append(len(settled_backends(connection)))
    return counts
