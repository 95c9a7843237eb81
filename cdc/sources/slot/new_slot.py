"""Creates the slot of a resnapshot, with the snapshot that its stream continues."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Any, Final

from cdc.position import (
    Overlap,
)
from slots.catalog import (
    create_slot,
    create_slot_with_snapshot,
    drop_slot,
    has_failover_slots,
    read,
)
from slots.errors import ServerRefused, SlotNotReady
from slots.lsn import Lsn
from slots.state.causes import describe_blocker

if TYPE_CHECKING:
    from cdc.sources.slot.lease import Lease
    from slots.postgres import Connection

_TOO_LARGE: Final = "40001"
_NO_SLOT_FREE: Final = "53400"

# Whatever the transaction's snapshot shows has committed below the position.
_SHOWN: Final = """
SELECT pg_catalog.pg_current_snapshot()::text,
       pg_catalog.pg_current_wal_insert_lsn()::text
"""


async def wait_for_transactions(lease: Lease, *, timeout_s: float) -> None:
    """Wait for whom a new slot has to wait for, while the old one is still there.

    Raises SlotNotReady when the time was up; the hint names the transactions.
    """
    source, connection = lease.config.source, lease.connection
    trial = f"cdc_trial_{secrets.token_hex(4)}"
    try:
        await create_slot(
            connection,
            trial,
            plugin=source.plugin,
            temporary=True,
            timeout_s=timeout_s,
        )
        await drop_slot(connection, trial)
    except SlotNotReady as exc:
        open_ones = (await read(connection)).blockers
        blockers = "; ".join(map(describe_blocker, open_ones)) or "they have just ended"
        raise SlotNotReady(
            f"slot {source.slot} is not dropped yet: a new one has to wait for open"
            f" write transactions, and {timeout_s:g} s were not enough",
            hint=f"{blockers}; end them, then try again",
        ) from exc
    except ServerRefused as exc:
        # Then the old one has the only place.
        if exc.sqlstate != _NO_SLOT_FREE:
            raise


async def create_new_slot(
    exporter: Connection, lease: Lease, *, timeout_s: float
) -> tuple[Lsn, str | None]:
    """Make a slot; return where it begins, and the snapshot that its stream continues.

    A server with very many transactions and savepoints open at once cannot export one
    (40001, "initial slot snapshot too large"). Then any snapshot taken behind the
    slot's beginning will do: see :func:`overlap_of`.

    The exporter is a replication connection that rests until the snapshot is imported.

    Raises SlotNotReady when the time was up; the hint names whom it waited for.
    """
    source, connection = lease.config.source, lease.connection
    options: dict[str, Any] = {
        "plugin": source.plugin,
        "failover": has_failover_slots(connection),
        "timeout_s": timeout_s,
    }
    try:
        return await create_slot_with_snapshot(
            exporter, connection, source.slot, **options
        )
    except ServerRefused as exc:
        if exc.sqlstate != _TOO_LARGE:
            raise
    return await create_slot(connection, source.slot, **options), None


async def overlap_of(connection: Connection) -> Overlap:
    """Return what the open snapshot shows of the stream's beginning.

    The stream brings that once more, and it is dropped there.
    """
    ((shown, until),) = await connection.rows(_SHOWN)
    return Overlap(shown, Lsn.parse(until))
