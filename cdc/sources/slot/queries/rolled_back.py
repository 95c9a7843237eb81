"""Asks the server which savepoints of a committed transaction were rolled back."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cdc.errors import DecodeError
from cdc.relay.leadership import QUERY_TIMEOUT_S
from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import Collection

    from slots.postgres import Connection

_CURRENT_XID: Final = """
SELECT pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text
"""

# The stream can be ahead of a commit's visibility, as while it waits for a synchronous
# standby. Its subtransactions are then 'in progress', except for those rolled back.
_ABORTED_OR_UNKNOWN: Final = """
SELECT xid::text, status
FROM pg_catalog.unnest(%s::pg_catalog.xid8[]) AS xid,
     pg_catalog.pg_xact_status(xid) AS status
WHERE status = 'aborted' OR status IS NULL
"""


async def rolled_back(
    connection: Connection, subtransactions: Collection[int]
) -> set[int]:
    """Return those of the 32-bit ids that were rolled back.

    Raises DecodeError if the server has forgotten one, which the slot's
    ``catalog_xmin`` should prevent.
    """
    if not subtransactions:
        return set()
    async with connection.within(QUERY_TIMEOUT_S):
        ((current,),) = await connection.rows(_CURRENT_XID)
        oldest = int(current) - xids.HALF
        full = (str(xids.full_at_or_after(xid, oldest)) for xid in subtransactions)
        rows = await connection.rows(_ABORTED_OR_UNKNOWN, ["{" + ",".join(full) + "}"])
    for xid, status in rows:
        if status is None:
            raise DecodeError(f"the server has no status for subtransaction {xid}")
    return {xids.truncated(int(xid)) for xid, _status in rows}
