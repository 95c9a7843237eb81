"""Repairs a slot that Patroni or an operator created before its publication.

pgoutput decodes each change with the catalog of its time, and fails on a change from
before the publication existed. Such a slot is advanced to where a new one would begin.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cdc.table.catalog.history import has_rows
from cdc.table.catalog.open_transactions import await_open_transactions
from slots.catalog import advance_slot, get_slot
from slots.lsn import Lsn
from slots.postgres import connect

if TYPE_CHECKING:
    from cdc.table.catalog.source_config import SourceConfig
    from slots.postgres import Target

_OTHER_PUBLICATIONS: Final = "SELECT FROM pg_catalog.pg_publication WHERE pubname <> %s"


async def skip_undecodable(target: Target, config: SourceConfig) -> list[str]:
    """Advance the slot past a publication that was just created; return what was done.

    If there is another publication, the slot may hold its consumer's backlog, and is
    left alone; ``cdc check`` then reports it.
    """
    async with await connect(target) as connection:
        slot = await get_slot(connection, config.slot)
        if slot is None or slot.active or slot.is_lost:
            return []
        if await connection.rows(_OTHER_PUBLICATIONS, [config.publication]):
            return []
        # A transaction is decoded at its commit, with changes that may be older.
        await await_open_transactions(connection)
        ((end,),) = await connection.rows(
            "SELECT pg_catalog.pg_current_wal_flush_lsn()::text"
        )
        await advance_slot(connection, config.slot, Lsn.parse(end))
        older = [table for table in config.tables if await has_rows(connection, table)]
    return [
        f"slot {config.slot} is older than its publication: advanced to {end}",
        *(
            f"{table} has earlier rows: `cdc run` skips them, `cdc replay --unproven`"
            " publishes them"
            for table in older
        ),
    ]
