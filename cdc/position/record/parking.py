"""The part of a position that describes the parking store."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkingState:
    """Enough about the parking store to notice that it was lost.

    Attributes:
        has_parked: events were parked when the position was written.
        held_event: the position of one event that was parked or skipped then.
        held_xid: no parked or skipped event is from an earlier transaction.

    """

    has_parked: bool = False
    held_event: str = ""
    held_xid: int = 0
