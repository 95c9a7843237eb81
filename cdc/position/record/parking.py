"""The fields of the stored position that summarize parked (dead-lettered) events."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkingState:
    """A summary of the parked events, used to detect that their store was lost.

    The summary is saved with the relay's position, and describes that moment.

    Attributes:
        has_parked: whether any event was parked.
        held_event: the ``cdc.position`` of one of the parked or skipped events.
        held_xid: a lower bound on the xids of all parked and skipped events.

    """

    has_parked: bool = False
    held_event: str = ""
    held_xid: int = 0
