"""Which updated rows may pass for copies, as docs/polling.md describes them.

The test cannot see when a running relay reads the server's statistics. So it takes an
update for read only once a polling relay has started after it.
"""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass
class Updates:
    """Sets hold event numbers.

    Attributes:
        unread: the relay may not have read their update from the statistics.
        reset: a crash has reset the statistics while they were unread.
        like_copies: the relay has polled since, and may keep them as unproven.
        were_made: there was an update that a polling relay has to recognize.

    """

    unread: set[int] = field(default_factory=set)
    reset: set[int] = field(default_factory=set)
    like_copies: set[int] = field(default_factory=set)
    were_made: bool = False

    def note_update(self, numbers):
        self.unread |= numbers
        self.were_made = True

    def note_crash(self):
        self.reset |= self.unread
        self.unread = set()

    def note_polling(self, *, has_read):
        self.like_copies |= self.reset
        self.reset = set()
        if has_read:
            self.unread = set()

    def note_replay(self):
        """``cdc replay --unproven`` has finished, which proves every earlier row."""
        self.unread, self.reset, self.like_copies = set(), set(), set()
