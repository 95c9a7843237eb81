"""An outbox row on its way through a recovery."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cdc.outbox import Event
    from cdc.parking.entry import Entry


@dataclass(slots=True)
class Candidate:
    """A row that is published unless the sink holds it or it is withheld.

    Attributes:
        xid: the transaction that inserted it.
        entry: its recorded outcome, if it has one.
        reason: why it is withheld from the sink; empty if it is not.
        is_undecided: it may overwrite a newer value, and is skipped under every policy.

    """

    table: str
    event: Event
    xid: int
    entry: Entry | None = None
    reason: str = ""
    is_undecided: bool = False
