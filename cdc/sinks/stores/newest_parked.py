"""Finds a relay's newest parked event, to check whether a failover lost its commit."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from cdc.errors import SinkDenied
from cdc.outbox.event_position import EventPosition

if TYPE_CHECKING:
    from cdc.sinks import ParkingPlace


async def newest_parked(place: ParkingPlace, relay: str) -> str:
    """Return the newest parked event's position; empty if none or access is denied."""
    parked: set[EventPosition] = set()
    with suppress(SinkDenied):
        async with place:
            async for piece in place.read():
                for key, document in piece.records:
                    with suppress(ValueError):  # a request, or another relay's record
                        position = EventPosition.parse(key.removeprefix(f"{relay}#"))
                        (parked.add if document else parked.discard)(position)
    return str(max(parked, default=""))
