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
        scope: a hash that changes when the server restarts, its statistics are reset,
            or the set of tables changes. Only counters with equal hashes are
            comparable.
        inserted: the number of inserted rows. Like ``updated`` and ``deleted``, it
            includes changes that were rolled back.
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

    Postgres updates its statistics with a delay, so a row is often polled before its
    insert is counted. Such rows are kept as *credit*, and offset against the inserts
    that are counted later. Time is divided into ten-minute periods so that unused
    credit can expire.

    Attributes:
        counters: the server's statistics when they were last read.
        number: the sequence number of the relay's next event, as of that reading.
        credit: the unused credit from the current period, in rows.
        old_credit: the unused credit from the previous period. It expires when the
            current period ends.
        period_ms: when the current period began, in milliseconds since 1970.
        copies: how many rows were added to ``credit`` because they were inserted with
            an older row's ``txid``. No poll selects such rows, but they are not lost.

    """

    counters: WriteCounters
    number: int
    credit: int
    old_credit: int
    period_ms: int
    copies: int = 0


class Receipts(NamedTuple):
    """Where a polling relay stores proof of the rows it has read, and since when.

    The proof for a row is a hash of the row, called a receipt. See
    :mod:`cdc.table.published.receipts`.

    Attributes:
        schema: the schema of the table in which the relay stores its polls.
        since: the xid at which the relay began keeping receipts. A row last written by
            an older transaction counts as published without a receipt, unless the
            position records that the relay may have missed the row.
        running: the transactions older than ``since`` that were still open when the
            relay began keeping receipts. Their rows need receipts too.
        is_backfilled: whether receipts have been added for the rows older than
            ``since``.

    """

    schema: str
    since: int
    running: tuple[int, ...] = ()
    is_backfilled: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PollingState:
    """The part of the stored position that only a polling relay uses.

    A polling relay does not read the WAL. It numbers its events consecutively, and
    stores these numbers in the position's LSN fields, such as ``end_lsn``.

    Attributes:
        poll: the poll that the relay was publishing, or had just finished, at
            ``end_lsn``; None for a relay that reads a slot.
        recounts: how many times events were renumbered because rows of a poll had been
            deleted.
        tally: the comparison of polled rows with the server's insert count; None until
            the relay has run.
        receipts: where the relay stores proof of the rows that it has read; None if
            version 0.2.0 wrote the position.

    """

    poll: PollId | None = None
    recounts: int = 0
    tally: Tally | None = None
    receipts: Receipts | None = None
