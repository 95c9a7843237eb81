"""Describes the rows that a recovery has left to an operator.

If a recovery cannot tell whether a compacted topic holds a newer value than a row, it
records the row as skipped. That row may be its key's newest value, so it is reported
until an operator has published or discarded it.
"""

from typing import Final

from walferry_base.text import counted

ORDER_UNKNOWN: Final = "the compacted topic may hold a newer value for its key"
"""The reason with which such a row is stored and recognized, so it must not change."""

REMEDY: Final = (
    "`cdc parked list --skipped` shows each; if it is its key's newest value:"
    " `cdc replay --id ID --yes`; if it is outdated:"
    " `cdc parked discard --skipped POSITION --yes`"
)


def text(rows: int) -> str:
    """Say how many rows wait for that decision."""
    return (
        f"a recovery has withheld {counted(rows, 'row')}, because a compacted topic may"
        " hold a newer value for the same key"
    )
