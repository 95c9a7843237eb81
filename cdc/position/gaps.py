"""Tracks the outbox rows that the relay has passed but may never have published.

The horizon is the transaction id below which the relay has passed every transaction.
Rows below it can still be unpublished: they may predate the relay, or an operator may
have skipped them. So the position lists the tables that the relay publishes (the
covered tables), each with the ranges of transaction ids that are in doubt (its gaps).
Retention deletes a row only if it is below the horizon and in no gap. When in doubt, a
gap is made wider.

An UPDATE or a table rewrite gives a row a new transaction id, outside its gap. Such a
row is recognized by its time column instead.
"""

from __future__ import annotations

from datetime import UTC, datetime
from functools import reduce
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from cdc.position.attachments import UNPARTITIONED, gap_of_addition
from cdc.position.record import UNCHANGED, Covered, Gap, Latest
from cdc.position.record.coverage import COPIED

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from cdc.position.attachments import Lineage
    from cdc.position.record import Position

NO_END: Final = (1 << 63) - 1
"""The end of a gap that is still open; above every transaction id."""

MAX_GAPS: Final = 8
"""Keeps the position small: beyond this many, a table's newest gaps are merged."""

_MAX_TOTAL_GAPS: Final = 3000
"""Many tables get fewer gaps each, so that the position fits in a Kafka record."""


class LeftOut(NamedTuple):
    """Upper bounds on the xid and the time of a table's possibly unpublished rows.

    Examples are the rows from before ``cdc init``, and those that a resnapshot with
    ``--since`` did not read.

    Attributes:
        end: an exclusive upper bound on the rows' xids; 0 if there are no such rows.
        latest: the newest row's timestamp; None if the table has no time column.

    """

    end: int
    latest: Latest | None = None


EVERYTHING: Final = (Gap(0, NO_END),)
NO_LATEST_TIMES: Final[Mapping[int, Latest]] = {}


def gaps_of(
    position: Position, table: int, partition: Lineage = UNPARTITIONED
) -> tuple[Gap, ...]:
    """Return the xid ranges in which a table or partition may have unpublished rows.

    For a partition, ``table`` is the oid of its root.
    """
    covered = position.coverage.by_table.get(table)
    if covered is None:
        return EVERYTHING
    brought = [
        gap_of_addition(position, xid, partition)
        for xid in partition.added_by
        if xid >= covered.since
    ]
    return _joined([*covered.gaps, *brought]) if brought else covered.gaps


def with_infinite_horizon(position: Position) -> Position:
    """Return a copy of the position that counts every transaction as already read.

    Its horizon, the xid below which the relay has read everything, is infinite. A row
    that lacks the required proof that a poll has read it (a receipt) then counts as
    possibly missed instead of pending, however recent it is. The caller must itself
    exclude the rows that polling has yet to read.
    """
    return position.with_coverage(horizon=NO_END)


def with_gaps(position: Position, gaps: Mapping[int, Iterable[Gap]]) -> Position:
    """Return the position with more xid ranges marked as possibly unpublished.

    ``gaps`` holds the ranges by table oid.
    """
    most = _max_gaps_per_table(position)
    return position.with_coverage(
        covered=tuple(
            table._replace(
                gaps=_joined([*table.gaps, *gaps.get(table.table, ())], most)
            )
            for table in position.coverage.covered
        )
    )


def uncovered_tables(position: Position, tables: Iterable[int]) -> list[int]:
    """Return the oids of the tables that the position does not list as streamed.

    Either it does not know the table, or it marks all rows from some xid on as possibly
    unpublished.
    """
    return [
        table
        for table in tables
        if any(gap.end == NO_END for gap in gaps_of(position, table))
    ]


def covering(
    position: Position,
    tables: Iterable[int],
    *,
    whole: Collection[int],
    next_xid: int,
    latest: Mapping[int, Latest] = NO_LATEST_TIMES,
) -> Position:
    """Return a position in which exactly these tables are published from now on.

    Coverage of other tables is dropped, since their new rows go unpublished.

    Args:
        position: the stored position.
        tables: all tables that the relay publishes.
        whole: the tables whose rows are all published, by the stream or a snapshot.
            That includes a table that was empty at a moment when the slot existed
            and the publication contained it.
        next_xid: the next unassigned xid at that moment.
        latest: the newest timestamp of the existing rows, for newly covered tables.

    """
    left_out = {
        table: LeftOut(0 if table in whole else next_xid, latest.get(table))
        for table in tables
    }
    return position.with_coverage(covered=_covered(position, left_out, next_xid))


def with_gaps_published(
    position: Position,
    tables: Collection[int],
    *,
    written: Collection[int],
    xmin: int,
    next_xid: int,
) -> Position:
    """Return the position to store after the possibly missed rows were published.

    Those rows were read from a snapshot of the tables. Their xid ranges (the gaps) are
    removed from the position.

    Args:
        position: the stored position, which covers these tables.
        tables: the tables that were read.
        written: the tables that open transactions were writing to when the snapshot was
            taken. The snapshot cannot see those rows. The stream lacks them too if they
            were written before the relay began to publish the table, so they stay in
            their gap.
        xmin: the oldest transaction that was open before the caller determined the
            gaps. The gaps may lack the rows of partitions that this transaction or a
            later one attaches.
        next_xid: the snapshot's xmax.

    """
    proven = covering(position, tables, whole=tables, next_xid=next_xid)
    return proven.with_losses(skipped_rows=None).with_coverage(
        covered=tuple(
            Covered(
                table,
                min(since, xmin),
                _joined(
                    gap._replace(first=max(gap.first, xmin))
                    for gap in gaps_of(position, table)
                )
                if table in written
                else gaps,
            )
            for table, since, gaps in proven.coverage.covered
        )
    )


def interrupted(position: Position) -> Position:
    """Return the position to store after a part of the stream was skipped.

    In every table, the rows from the oldest possibly unread transaction on are marked
    as possibly unpublished. That xid range has no end until the relay next starts
    streaming.
    """
    open_gap = Gap(position.coverage.horizon or 0, NO_END)
    return with_gaps(position, dict.fromkeys(position.coverage.by_table, (open_gap,)))


def unproven_between(position: Position, first: int, last: int) -> Position:
    """Mark the rows of transactions ``first`` to ``last`` as possibly unpublished.

    Returns the position with that xid range added to every table. Rows written in
    savepoints have higher xids than their transaction, so the range has no end until
    the relay has recorded a server snapshot in which ``last`` has ended.
    """
    ended = next(
        (sample for sample in position.coverage.samples if sample.xmin > last), None
    )
    end, latest = NO_END, None
    if ended is not None:
        end, latest = ended.xmax, _at(ended.at_ms)
    # Do not merge a gap that has no end yet: the others would lose their upper xid and
    # the time of their newest row.
    new = Gap(first, end, latest)
    covered, most = [], _max_gaps_per_table(position)
    for table in position.coverage.covered:
        others = [gap for gap in table.gaps if gap.end != NO_END or gap.first < first]
        gaps = (*others, new) if ended is None else _joined([*others, new], most)
        covered.append(table._replace(gaps=gaps))
    return position.with_coverage(covered=tuple(covered))


def republished(
    position: Position, left_out: Mapping[int, LeftOut], *, next_xid: int
) -> Position:
    """Return the position after rows were published directly from the tables.

    ``left_out`` gives each table's rows that were not scanned.
    """
    covered = _covered(interrupted(position), left_out, next_xid)
    if not any(table.gaps for table in covered):
        position = position.with_losses(skipped_rows=None)
    return position.with_coverage(covered=covered)


def carried_over(
    position: Position, tables: Mapping[str, int], *, next_xid: int
) -> tuple[Covered, ...]:
    """Work out which rows may be unpublished in a copy of the database.

    The position records such rows as xid ranges (gaps), and the copy is on another
    server.

    The gaps' xids mean nothing there, but the rows' timestamps are unchanged. So each
    table gets at most one gap, which holds every row up to the newest time in its old
    gaps. If that time is unknown, the table is left out of the result, and all its rows
    count as possibly unpublished.

    ``tables`` maps each table's name to its oid on the new server.
    """
    coverage, found = position.coverage, []
    attached = [
        _at(attachment.at_ms) if attachment.at_ms else None
        for attachment in coverage.attachments or ()
        if attachment.end
    ]
    for table in position.identity.tables:
        if table.name not in tables or table.oid not in coverage.by_table:
            continue
        times = [*(gap.latest for gap in gaps_of(position, table.oid)), *attached]
        if not times:
            found.append(Covered(tables[table.name], next_xid, ()))
        elif all(limit and limit.time for limit in times) and (
            last := reduce(_later, times)
        ):
            found.append(Covered(tables[table.name], next_xid, (Gap(0, 1, last),)))
    return tuple(found)


def _at(time_ms: int) -> Latest:
    at = datetime.fromtimestamp(time_ms // 1000 + 1, UTC)
    return Latest("", f"{at:%Y-%m-%d %H:%M:%S}+00")


def _covered(
    position: Position, left_out: Mapping[int, LeftOut], next_xid: int
) -> tuple[Covered, ...]:
    """Return each table with its ranges of possibly unpublished xids, shortened.

    The ranges are cut off at the xid that ``left_out`` gives for the table. The caller
    knows that the rows from that xid on are published, or will be streamed.
    """
    found = []
    for table, (end, latest) in left_out.items():
        known = position.coverage.by_table.get(table)
        since = next_xid if known is None or end == 0 else known.since
        gaps = [
            Gap(
                gap.first,
                min(gap.end, end),
                latest if gap.end == NO_END else gap.latest,
            )
            for gap in gaps_of(position, table)
        ]
        found.append(Covered(table, since, _joined(gaps)))
    return tuple(found)


def _max_gaps_per_table(position: Position) -> int:
    return min(MAX_GAPS, _MAX_TOTAL_GAPS // max(1, len(position.coverage.covered)))


def _joined(gaps: Iterable[Gap], most: int = MAX_GAPS) -> tuple[Gap, ...]:
    """Sort xid ranges, merge those that overlap, and drop empty ones.

    If more than ``most`` remain, the newest are merged too.
    """
    joined: list[Gap] = []
    for gap in sorted(
        (gap for gap in gaps if gap.first < gap.end), key=attrgetter("first")
    ):
        is_disjoint = not joined or gap.first > joined[-1].end
        if is_disjoint and len(joined) < most:
            joined.append(gap)
        else:
            last = joined[-1]
            latest = _later(last.latest, gap.latest)
            joined[-1] = Gap(last.first, max(last.end, gap.end), latest)
    return tuple(joined)


def _later(one: Latest | None, other: Latest | None) -> Latest | None:
    """Return the later of two row timestamps, for merging their xid ranges.

    Returns None if either time is unknown, or the two come from different columns.
    """
    if COPIED in (one, other):
        return COPIED
    if one is None or other is None:
        return None
    if UNCHANGED in (one, other):
        return max(one, other)
    if one.column and other.column and one.column != other.column:
        return None
    return Latest(one.column and other.column, max(one.time, other.time))
