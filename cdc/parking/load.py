"""Reads the outcomes of a relay's events from its parking store."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cdc.parking.outcomes import Outcomes
from cdc.parking.store import MAX_PARKED, ParkingStore

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.sinks import Sink


async def load_outcomes(
    sink: Sink, relay: str, position: Position | None, *, detailed: int = MAX_PARKED
) -> Outcomes:
    """Read which of a relay's events were parked, skipped or discarded.

    This needs no lock, and writes nothing.

    The position must have been read first, because a parked or skipped event is
    recorded before the position passes it. Only the first ``detailed`` parked events
    get an entry.

    Raises OperatorNeeded if the parking store is lost or in a newer format, and
    SinkDenied if it is needed and cannot be read.
    """
    async with ParkingStore(sink, relay, detailed=detailed) as store:
        store.verify(position)
        return Outcomes(position, store.log)
