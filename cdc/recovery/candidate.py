"""An outbox row that a resnapshot or replay has read, and may publish."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cdc.outbox import Event
    from cdc.parking.entry import Entry


@dataclass(slots=True)
class Candidate:
    """An outbox row as an event, with what recovery has decided about sending it.

    Attributes:
        xid: the transaction that inserted it.
        entry: its record in the parking store, if it was parked, skipped or discarded
            earlier.
        reason: why it is withheld from the sink; empty if it is not.
        is_undecided: it might overwrite a newer value in a compacted topic, so it is
            skipped whatever ``CDC_ON_REFUSED`` says.

    """

    table: str
    event: Event
    xid: int
    entry: Entry | None = None
    reason: str = ""
    is_undecided: bool = False
