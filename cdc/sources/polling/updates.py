"""Tells from two readings whether an outbox table was updated. Does no I/O.

After an update, only a census can tell a copied row from a published one. So a change
of the counters that has another explanation must not count as an update.
"""

from __future__ import annotations

from typing import NamedTuple, Self


class Updates(NamedTuple):
    """Sums over the outbox tables and their partitions.

    Attributes:
        rows: the updated rows since the statistics were last reset.
        files: the file numbers of those that were rewritten.
        parts: their oids, which change when a partition is added or removed.

    """

    rows: int
    files: int
    parts: int = 0

    def __str__(self) -> str:
        return "/".join(map(str, self))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read the form that is stored with the position."""
        return cls(*map(int, text.split("/")))

    @property
    def are_any(self) -> bool:
        """Whether there is any sign of an update or a rewrite."""
        return bool(self.rows or self.files)

    def have_grown_since(self, before: Updates) -> bool:
        """Return whether a table was updated or rewritten since an earlier reading."""
        if self.parts != before.parts:  # a removed partition lowers both sums
            return self.rows > before.rows or self.files > before.files
        # After a reset, any count above zero is from a new update.
        return self.rows not in (0, before.rows) or self.files != before.files
