"""The part of a position that only a polling relay stores."""

from dataclasses import dataclass
from typing import Final, NamedTuple

TIMELINE_STEP: Final = 1 << 40
"""Event numbers jump by this much on a new timeline.

The old primary may have used numbers that the promoted server does not know of.
"""


class PollId(NamedTuple):
    """Identifies a stored poll. After a restore its number may recur, not its time."""

    first: int
    at_us: int


class WriteCounters(NamedTuple):
    """The server's cumulative statistics, summed over the outbox tables.

    Attributes:
        scope: counters are only comparable while this digest stays the same.
        inserted: includes rollbacks, as do ``updated`` and ``deleted``.
        committed: committed inserts, updates and deletes since the last ANALYZE.

    """

    scope: str
    inserted: int
    updated: int
    deleted: int
    committed: int


class Tally(NamedTuple):
    """Compares polled rows with the inserts that the server has counted.

    Attributes:
        counters: the server's statistics when they were last read.
        number: the next event number at that time.
        credit: polled rows that the counters do not include yet, because sessions
            report their statistics with a delay.
        old_credit: credit from the previous period, which expires when the current
            period ends.
        period_ms: when this period began, in milliseconds since 1970.
        copies: the rows with a copied ``txid`` that were added to the credit.

    """

    counters: WriteCounters
    number: int
    credit: int
    old_credit: int
    period_ms: int
    copies: int = 0


class Receipts(NamedTuple):
    """Where the receipts of polled rows are, and which rows may still lack theirs.

    See :mod:`cdc.table.catalog.receipts`.

    Attributes:
        schema: the schema of the poll table.
        since: row versions of older transactions are published unless they are in a
            gap, although no poll may have written their receipts.
        running: the exceptions, which were still open at that point.
        is_backfilled: those row versions have their receipts now.

    """

    schema: str
    since: int
    running: tuple[int, ...] = ()
    is_backfilled: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PollingState:
    """A polling relay's progress. Every LSN in its position is an event number.

    Attributes:
        poll: the poll that ``end_lsn`` lies in or ends; None with a slot.
        recounts: how often deleted rows have shifted the numbers within a poll.
        tally: the comparison of polled rows with the server's insert count; None until
            the relay has run.
        receipts: None in a position from 0.2.0, which wrote no receipts.

    """

    poll: PollId | None = None
    recounts: int = 0
    tally: Tally | None = None
    receipts: Receipts | None = None
