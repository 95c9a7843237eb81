"""Refuses a slot or a position that another relay still needs."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from cdc.outbox import TableName
from cdc.position.publication_changes import PUBLICATION_PART
from cdc.relay.leadership import PREPARED, UnreadablePosition, parse_stored
from cdc.relay.ownership import NameTaken, other_tables, own_names, require_own_position
from cdc.sinks.stores.no_positions import NoPositions
from cdc.sources.slot.unread import is_drained
from cdc.table.catalog.identity import read_names
from cdc.table.catalog.slot_use import read_slot_use
from slots.lsn import ZERO

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.position.identity import Comparison
    from cdc.relay.leadership import RelayConfig
    from cdc.sinks import PositionStore, StoredPosition
    from slots.postgres import Connection


async def require_own_slot(
    connection: Connection,
    config: RelayConfig,
    positions: PositionStore,
    stored: StoredPosition | None,
    *,
    is_leader: bool = False,
) -> None:
    """Raise NameTaken if this relay's name or slot serves other tables."""
    try:
        known = None if stored is None else parse_stored(stored)
    except UnreadablePosition:
        return  # reported when the position is used
    if known is not None and known.term != PREPARED:
        await require_own_position(
            connection,
            config,
            known,
            is_drained=lambda found: _is_drained(connection, config, known, found),
            is_leader=is_leader,
        )
    elif (
        known is None
        or known.identity.slot != config.source.slot
        or await other_tables(connection, config, known)
    ):
        await require_unclaimed_slot(
            connection, config, can_adopt=not isinstance(positions, NoPositions)
        )


async def require_unclaimed_slot(
    connection: Connection, config: RelayConfig, *, can_adopt: bool = True
) -> None:
    """Raise NameTaken if a slot for which we have no position may be another relay's.

    A relay that cannot store a position finds, at every start, a slot that has already
    been read. For such a relay (``can_adopt`` is False), other tables' events in the
    slot do not count as evidence.
    """
    use = await read_slot_use(connection, config.source)
    if use is None:
        return
    reason, theirs = use.foreign_because(), use.unserved()
    if not reason and theirs and use.slot.was_read and can_adopt:
        names = tuple(TableName(table.schema, table.name) for table in theirs)
        source = replace(config.source, tables=names)
        if source.uses_publication:
            # The first publication that has these tables, which may not be ours.
            listing = (p for p in use.publications if theirs[0].oid in p.listed)
            name = next((p.name for p in listing), source.publication)
            source = replace(source, publication=name)
        if not await is_drained(replace(config, source=source), ZERO):
            reason = f"it may hold events of table {names[0]}"
    if reason:
        raise NameTaken(
            f"relay {config.name} has no position for slot {use.slot.name}, which may"
            f" be another relay's: {reason}",
            hint=f"for a second relay, set {own_names(config)} and run `cdc init`"
            + can_adopt * "; if no other consumer needs this slot: cdc adopt",
        )


async def _is_drained(
    connection: Connection, config: RelayConfig, known: Position, found: Comparison
) -> bool:
    source, identity = config.source, known.identity
    publications = {p for p in identity.fingerprint if p.startswith(PUBLICATION_PART)}
    if (
        known.polling.poll is not None
        or identity.slot != source.slot
        or publications - {PUBLICATION_PART + source.publication}
    ):
        return False  # their events are not in the stream that we would read
    names = tuple((await read_names(connection, found.tables)).values())
    theirs = replace(config, source=replace(source, tables=names))
    return await is_drained(theirs, known.end_lsn)
