"""The part of a position that only a polling relay stores."""

from dataclasses import dataclass
from typing import Final, NamedTuple

TIMELINE_STEP: Final = 1 << 40
"""Event numbers jump by this much on a new timeline.

The old primary may have used numbers that the promoted server does not know of.
"""


class PollId(NamedTuple):
    """Identifies a stored poll by its first event number and its time.

    After a restore the number may be used again, but the time will differ.
    """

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
    """Running totals that compare polled rows with the server's count of inserts.

    If the server has counted more inserts than the relay has polled, rows were deleted
    before a poll saw them.

    Attributes:
        counters: the server's statistics when they were last read.
        number: the next event number at that time.
        credit: how many polled rows the counters do not include yet, because Postgres
            sessions report their statistics with a delay.
        old_credit: the same count for rows from the previous period. It is dropped when
            the current period ends.
        period_ms: when this period began, in milliseconds since 1970.
        copies: how many rows with a copied ``txid`` were added to ``credit``. Polling
            misses such rows, but they are not lost.

    """

    counters: WriteCounters
    number: int
    credit: int
    old_credit: int
    period_ms: int
    copies: int = 0


class Receipts(NamedTuple):
    """Says where a polling relay stores its receipts, and which rows need one.

    A receipt is a hash of an outbox row, stored as proof that a poll has read it. See
    :mod:`cdc.table.published.receipts`.

    Attributes:
        schema: the schema of the poll table.
        since: an xid. Rows last written by an older transaction count as published even
            without a receipt, unless they are in a gap.
        running: the transactions below ``since`` to which that does not apply, because
            they were still open when it was recorded.
        is_backfilled: receipts have since been written for those older rows.

    """

    schema: str
    since: int
    running: tuple[int, ...] = ()
    is_backfilled: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PollingState:
    """A polling relay's progress. Every LSN in its position is an event number.

    Attributes:
        poll: the poll that contains event number ``end_lsn``, or ends at it; None for a
            relay that reads a slot.
        recounts: how often deleted rows have shifted the numbers within a poll.
        tally: the comparison of polled rows with the server's insert count; None until
            the relay has run.
        receipts: None in a position from 0.2.0, which wrote no receipts.

    """

    poll: PollId | None = None
    recounts: int = 0
    tally: Tally | None = None
    receipts: Receipts | None = None
