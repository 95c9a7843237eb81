"""The fields of the stored position that summarize parked (dead-lettered) events."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkingState:
    """Lets the relay notice that its store of undeliverable events has been lost.

    The parking store lists the events that were parked for a later retry, or skipped.
    Each checkpoint includes this summary of what the store held at the time.

    Attributes:
        has_parked: whether the store held any parked event.
        parked_event: the ``cdc.position`` of one event in the store. If the store later
            has no trace of this event, the store's contents were lost.
        parked_xid: a lower bound on the xids of all parked and skipped events.

    """

    has_parked: bool = False
    parked_event: str = ""
    parked_xid: int = 0
