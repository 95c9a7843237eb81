"""The fields of the stored position that summarize parked (dead-lettered) events."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkingState:
    """A summary of the parked events, used to detect that their store was lost.

    Attributes:
        has_parked: events were parked when the position was written.
        held_event: the position of one event that was parked or skipped then.
        held_xid: no parked or skipped event is from an earlier transaction.

    """

    has_parked: bool = False
    held_event: str = ""
    held_xid: int = 0
