"""Create a slot together with a snapshot that shows what was committed before it.

What the snapshot shows and what the slot sends make the whole, without a gap and
without an overlap. Only the replication command can do it: the SQL function exports
nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import TYPE_CHECKING, Final, NamedTuple

from psycopg import errors as pg_errors
from psycopg import sql

from slots.catalog.change import drop_slot, permitted, refuse_failover
from slots.catalog.read import read
from slots.errors import ServerRefused, SlotError, SlotNotReady
from slots.lsn import Lsn
from slots.postgres.connection import client_limit
from slots.state.causes import describe_blocker

if TYPE_CHECKING:
    from slots.postgres import Connection

_OPTIONS_SINCE: Final = 150000
"""Before, the option EXPORT_SNAPSHOT stands alone, without parentheses."""

_NAMED: Final = 5
"""The oldest transactions are enough to act on."""

_ANSWER_LIMIT_S: Final = 10.0


class Exported(NamedTuple):
    """A slot, and the snapshot of everything that it will not send.

    Attributes:
        consistent_point: where the slot begins.
        snapshot_name: for ``SET TRANSACTION SNAPSHOT``; good until the next command on
            the connection that exported it, or its end. Who has imported it keeps it.

    """

    consistent_point: Lsn
    snapshot_name: str


async def create_slot_with_snapshot(
    replication: Connection,
    connection: Connection,
    name: str,
    *,
    plugin: str,
    failover: bool = False,
    timeout_s: float,
) -> Exported:
    """Make a logical slot and export the snapshot of its beginning.

    That waits for every write transaction of the cluster that is open, prepared ones
    included. Being cancelled, or out of time, leaves no slot behind.

    The replication connection must not be used until the snapshot is imported; the
    other connection is an ordinary one to the same server.

    Raises SlotNotReady when the time is up; the hint names the transactions waited for,
    and both connections can be used on.
    """
    refuse_failover(replication, wanted=failover)
    form = "CREATE_REPLICATION_SLOT {} LOGICAL {} EXPORT_SNAPSHOT"
    if replication.info.server_version >= _OPTIONS_SINCE:
        more = ", FAILOVER true" if failover else ""
        form = f"CREATE_REPLICATION_SLOT {{}} LOGICAL {{}} (SNAPSHOT 'export'{more})"
    query = sql.SQL(form).format(sql.Identifier(name), sql.Identifier(plugin))
    creation = asyncio.create_task(_create(replication, query), name="slot_creation")
    blockers, began_at = "", time.monotonic()
    try:
        await asyncio.wait({creation}, timeout=timeout_s)
        if not creation.done():
            blockers = await _blockers(connection, began_at)
            await _stop(replication, creation)
    except BaseException:
        # What cannot be undone beside a dead server is not.
        with contextlib.suppress(SlotError):
            await _stop(replication, creation)
            if not creation.cancelled() and creation.exception() is None:
                async with connection.within(_ANSWER_LIMIT_S):
                    await drop_slot(connection, name)
        raise
    try:
        # It may have become ready at the last moment; then nothing was in vain.
        return creation.result()
    except ServerRefused as exc:
        if exc.sqlstate != pg_errors.QueryCanceled.sqlstate or not blockers:
            raise
        raise SlotNotReady(
            f"slot {name} was not ready within {timeout_s:g} s: it waits for every"
            " write transaction that was open when its creation began",
            hint=f"{blockers}; end them (SELECT pg_terminate_backend(pid), or COMMIT"
            " PREPARED or ROLLBACK PREPARED in their database), then try again",
        ) from exc


async def _create(replication: Connection, query: sql.Composed) -> Exported:
    with permitted(), client_limit(replication, 0):  # whoever awaits this has a limit
        row = await replication.row(query)
    if row is None or row[1] is None or row[2] is None:
        raise ServerRefused("the server created a slot but exported no snapshot")
    return Exported(Lsn.parse(row[1]), row[2])


async def _blockers(connection: Connection, began_at: float) -> str:
    """Name what was open when the wait began; all of it where ages are hidden."""
    # Before the reading, whose ages are a little older: rather a name too many.
    waited_s = time.monotonic() - began_at
    async with connection.within(_ANSWER_LIMIT_S):
        reading = await read(connection)
    old = [
        one for one in reading.blockers if one.open_s is None or one.open_s >= waited_s
    ]
    if not old:
        return "the last of them has just ended"
    rest = f"; {len(old) - _NAMED} more" if len(old) > _NAMED else ""
    return "; ".join(describe_blocker(one) for one in old[:_NAMED]) + rest


async def _stop(replication: Connection, creation: asyncio.Task[Exported]) -> None:
    """Have the server give up the creation, and wait for the end of that.

    A server that waits for a transaction does not notice a closed connection: the
    half-made slot would stay, and keep WAL, for as long as that lasts.
    """
    if creation.done():
        return
    try:
        async with replication.within(_ANSWER_LIMIT_S):
            await replication.cancel_safe(timeout=_ANSWER_LIMIT_S)
            await asyncio.wait({creation})
    finally:
        creation.cancel()
        await asyncio.wait({creation})
