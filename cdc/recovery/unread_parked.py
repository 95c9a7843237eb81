"""Finds the parked events that need a new position although their rows are not read.

Parked events are retried in the order of their positions, and recovery may move one
to a later position when it reads the event's row. The later parked events of that key
must then move too, or they would be retried first. If their rows were deleted or lost
in a restore, recovery never reads them, so they move together with the previous
event.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from cdc.parking.order import Keys, ParkedHead


class UnreadEvents:
    """Keeps parked events in order when recovery gives one of them a new position.

    Retries go in position order, so the later parked events of that key must move too.
    This finds those whose rows recovery does not read, using each key's original order.

    Args:
        parked: all parked events, by position.
        unread: the positions of those whose rows are not read.

    """

    def __init__(
        self, parked: Mapping[str, ParkedHead], unread: Collection[str] = ()
    ) -> None:
        self._unread = {position: parked[position] for position in unread}
        self._moved: set[str] = set()
        self._next: dict[str, tuple[str, ParkedHead]] = {}
        keys = {head.key for head in self._unread.values()} - {None}
        last: dict[bytes | None, str] = {}
        for position in sorted(at for at, head in parked.items() if head.key in keys):
            head = parked[position]
            if head.key in last:
                self._next[last[head.key]] = position, head
            last[head.key] = position

    def after(self, position: str, moving: Keys) -> Iterator[str]:
        """Yield the positions of events that must move with the one at ``position``.

        These are the next parked events of its key whose rows are not read; each is
        yielded only once. The search stops at an event whose row is read, because that
        one is moved when recovery reaches its row.

        ``moving`` holds the keys that already have an event at a new position. The
        yielded events are added to it.
        """
        while position in self._next:
            position, head = self._next[position]
            if position in self._moved or not moving.has(head):
                continue
            if position not in self._unread:
                return
            self._moved.add(position)
            moving.add(head)
            yield position
