"""An outbox row that a resnapshot or replay has read, and may publish."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cdc.outbox import Event
    from cdc.parking.entry import Entry


@dataclass(slots=True)
class Candidate:
    """An event that a recovery has read from the outbox table, and may publish.

    Attributes:
        xid: the transaction that inserted the row.
        entry: the event's entry in the parking store, if the event was parked, skipped
            or discarded earlier.
        reason: why the event must not be sent; empty if it may be sent.
        is_undecided: whether the event might overwrite a newer value in a compacted
            topic. Such an event is skipped, regardless of ``CDC_ON_REFUSED``.

    """

    table: str
    event: Event
    xid: int
    entry: Entry | None = None
    reason: str = ""
    is_undecided: bool = False
