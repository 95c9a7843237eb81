"""Create, drop, advance and copy slots."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from psycopg import sql

from slots.catalog.read import get_slot
from slots.errors import (
    PermissionDenied,
    QueryInterrupted,
    ServerRefused,
    SlotMissing,
    SlotNotReady,
)
from slots.lsn import ZERO, Lsn
from slots.postgres import SCAN_LIMIT_S, statement_limit

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from slots.postgres import Connection
    from slots.state import Slot

_FAILOVER_SINCE: Final = 170000
_REPLICATION: Final = (
    "ALTER ROLE ... REPLICATION lets a role manage slots (Amazon RDS and Aurora:"
    " GRANT rds_replication TO ...)"
)
_SIGNAL: Final = "GRANT pg_signal_backend TO ... lets a role terminate sessions"


async def create_slot(  # noqa: PLR0913 - one argument for each of the server's own
    connection: Connection,
    name: str,
    *,
    plugin: str | None = "pgoutput",
    two_phase: bool = False,
    failover: bool = False,
    temporary: bool = False,
    timeout_s: float = 0.0,
) -> Lsn:
    """Make a slot; return where it begins.

    A logical slot waits for every write transaction of the cluster that is open, and
    while it waits it pins WAL already.

    ``plugin=None`` makes a physical slot, which keeps WAL from now on. A failover slot
    is copied by standbys (17 and later). ``timeout_s=0`` waits for ever.

    Raises SlotNotReady when the time is up, and leaves nothing behind.
    """
    refuse_failover(connection, wanted=failover)
    if plugin is None:
        function = "pg_create_physical_replication_slot"
        arguments: list[object] = [name, True, temporary]
    else:
        function = "pg_create_logical_replication_slot"
        arguments = [name, plugin, temporary, two_phase, *([True] if failover else [])]
    try:
        # It waits for transactions as for locks.
        async with statement_limit(connection, timeout_s, lock_s=0):
            return await _call(connection, function, arguments, returns="lsn") or ZERO
    except QueryInterrupted as exc:
        raise SlotNotReady(
            f"slot {name} was not ready within {timeout_s:g} s: it waits for every"
            " write transaction that was open when its creation began"
        ) from exc


async def drop_slot(connection: Connection, name: str) -> None:
    """Drop a slot, and what it kept; raise SlotMissing, or SlotBusy for one in use."""
    await _call(connection, "pg_drop_replication_slot", [name])


async def terminate_consumer(connection: Connection, slot: Slot) -> None:
    """End the session that streams from a slot, which may need pg_signal_backend."""
    with permitted(_SIGNAL):
        query = "SELECT pg_catalog.pg_terminate_backend(%s)"
        await connection.run(query, (slot.active_pid,))


async def advance_slot(connection: Connection, name: str, position: Lsn) -> Lsn:
    """Move a slot's confirmed position forward; return where it is then.

    A position at or below the present one leaves it where it is; one beyond the end of
    the WAL moves it there. Everything up to the position will never be sent: pass
    nothing that is not delivered, or given up.

    Raises SlotMissing, SlotBusy (55006), or ServerRefused for a lost one (55000).
    """
    slot = await existing_slot(connection, name)
    if slot.position is not None and position <= slot.position:
        return slot.position
    function, arguments = "pg_replication_slot_advance", [name, str(position)]
    # All WAL up to the position is decoded.
    async with statement_limit(connection, SCAN_LIMIT_S):
        return await _call(connection, function, arguments, returns="end_lsn") or ZERO


async def copy_slot(
    connection: Connection, source: str, target: str, *, plugin: str | None = None
) -> Lsn:
    """Make another slot at the position of one; return that position.

    The copy of a logical slot may decode with another plugin: a move without a gap.

    Raises SlotMissing, or ServerRefused for a source that is lost (55000).
    """
    slot = await existing_slot(connection, source)
    arguments = [source, target, slot.temporary]
    arguments += [plugin] if plugin and slot.is_logical else []
    await _call(connection, f"pg_copy_{slot.slot_type}_replication_slot", arguments)
    # The function names no position for a physical slot.
    return (await existing_slot(connection, target)).position or ZERO


async def existing_slot(connection: Connection, name: str) -> Slot:
    """Return a slot; raise SlotMissing when there is none of that name."""
    slot = await get_slot(connection, name)
    if slot is None:
        raise SlotMissing(
            f"slot {name} does not exist", hint="`slots list` shows the existing slots"
        )
    return slot


def has_failover_slots(connection: Connection) -> bool:
    """Tell whether standbys can copy a slot, which costs nothing where none does."""
    return connection.info.server_version >= _FAILOVER_SINCE


def refuse_failover(connection: Connection, *, wanted: bool) -> None:
    """Raise ServerRefused for a failover slot on a server before 17."""
    if wanted and not has_failover_slots(connection):
        raise ServerRefused(
            "failover slots need Postgres 17 or later",
            hint="omit --failover; on older servers the high-availability tool"
            " copies slots (Patroni: permanent slots)",
        )


@contextmanager
def permitted(remedy: str = _REPLICATION) -> Iterator[None]:
    """Say how a missing right is given, where the server does not."""
    try:
        yield
    except PermissionDenied as exc:
        exc.hint = exc.hint or remedy
        raise


async def _call(
    connection: Connection,
    function: str,
    arguments: Sequence[object],
    returns: str = "",
) -> Lsn | None:
    """Call a function of the server's; return the position that it names."""
    query = sql.SQL("SELECT {}::text FROM pg_catalog.{}({})").format(
        sql.Identifier(returns) if returns else sql.NULL,
        sql.Identifier(function),
        sql.SQL(", ").join(sql.Literal(one) for one in arguments),
    )
    with permitted():
        row = await connection.row(query)
    if returns and (row is None or row[0] is None):
        raise ServerRefused("the server returned no LSN")
    return Lsn.parse(row[0]) if row and row[0] else None
