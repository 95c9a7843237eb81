"""What became of an event: published, parked, skipped, discarded, pending or unknown.

Nothing is stored per published event. The position says which transactions the relay
has passed and where that proves nothing; the parking store has the exceptions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from cdc.outcome.outcomes import HeldRows, NullIds, Outcomes, is_unique
from cdc.parking.entry import Entry, Outcome
from cdc.parking.store import MAX_PARKED, ParkingStore

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.sinks import Sink

__all__ = [
    "Entry",
    "HeldRows",
    "NullIds",
    "Outcome",
    "Outcomes",
    "is_unique",
    "load_outcomes",
]


async def load_outcomes(
    sink: Sink, relay: str, position: Position | None, *, detailed: int = MAX_PARKED
) -> Outcomes:
    """Read a relay's outcomes. Needs no lock, and writes nothing.

    The position must have been read first: an exception is recorded before the position
    passes it. Only the first ``detailed`` parked events get an entry.

    Raises OperatorNeeded if the parking store is lost or in a newer format, and
    SinkDenied if it is needed and cannot be read.
    """
    async with ParkingStore(sink, relay, detailed=detailed) as store:
        store.verify(position)
        return Outcomes(position, store.log)
