"""The events that a relay knows, or must assume, to be lost."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from cdc.position.record import Position


class Loss(Protocol):
    """A stored record of events that may never reach their consumers."""

    @property
    def text(self) -> str:
        """What may be lost."""
        ...

    @property
    def remedy(self) -> str:
        """What to do, and how the alarm is cleared."""
        ...


def known_losses(position: Position) -> list[Loss]:
    """Return the losses whose alarms have not been cleared."""
    losses = position.recovery.outage, position.polling.deleted_rows
    return [one for one in losses if one is not None]
