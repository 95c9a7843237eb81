"""What the relay stores about its stream, with each position. Does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

_MAX_SUBJECTS: Final = 50
"""Subjects come from rows, and the stored position has to stay small."""

type Newest = Mapping[str, tuple[int, str]]
"""The sequence and the id of the last acknowledged event, by subject."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Watermark:
    """Says where the next session reads back, and what it must find in the stream.

    Attributes:
        tag: names the relay in its events and its markers. It is random, because
            relays of different servers often have the same name.
        stream: the stream's name; empty if the relay has not used one yet.
        created: when that stream was created.
        start: all of the relay's events up to this sequence precede the position.
        newest: the last event of the most recently used subjects.

    """

    tag: str
    stream: str = ""
    created: str = ""
    start: int = 0
    newest: Newest = field(default_factory=dict)


class Progress:
    """Follows a session's acknowledgements, to advance its watermark.

    The stream is usually ahead of the position, so ``start`` advances with a delay. A
    *sample* notes the stream's sequence and the newest transaction at one moment. That
    sequence becomes the start once the position has passed that transaction.

    A transaction is the common prefix of its events' ``cdc.position`` headers.

    Args:
        watermark: that of the takeover.
        marker: the sequence of the session's marker.
        transaction: the newest one that the takeover found in the stream.

    Attributes:
        reached: every event of the relay up to this sequence is accounted for.
        position: the transaction at the position that was stored last.

    """

    def __init__(self, watermark: Watermark, marker: int, transaction: str) -> None:
        self._watermark = watermark
        self._newest = dict(watermark.newest)
        self.reached, self._transaction = marker, transaction
        self._sample = marker, transaction
        self.position = ""

    @property
    def watermark(self) -> Watermark:
        """The watermark to store now."""
        return replace(self._watermark, newest=dict(self._newest))

    def acknowledged(self, newest: Newest, transaction: str) -> None:
        """Note a request's last event on each subject, and its newest transaction."""
        self._newest |= newest
        if len(self._newest) > _MAX_SUBJECTS:
            by_age = sorted(self._newest.items(), key=lambda item: item[1])
            self._newest = dict(by_age[-_MAX_SUBJECTS:])
        self.reached = max(newest.values())[0]
        self._transaction = max(self._transaction, transaction)

    def advance(self, position: str) -> None:
        """Move the start as far as a position allows, given as a transaction."""
        self.position, now = position, (self.reached, self._transaction)
        for sequence, transaction in (now, self._sample):
            if transaction < position:
                self._watermark = replace(self._watermark, start=sequence)
                self._sample = now
                return
