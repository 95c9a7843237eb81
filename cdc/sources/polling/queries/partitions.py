"""Keeps ATTACH PARTITION from changing which rows a recorded poll consists of.

A newly attached partition can contain rows whose ``txid`` falls within an earlier poll.
That poll did not count them, so it is read without that partition. The rows stay
unproven (possibly unpublished), like all rows that a partition had before it was
attached.

A poll does not record which partitions it saw. The catalog suggests which ones were
attached later, and a guess is accepted if it gives the row count that the poll
recorded.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from psycopg import sql

from cdc.sources.polling.queries.outbox import count_between
from cdc.table.catalog.xid_sql import full_xid

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterable, Sequence

    from cdc.sources.polling.queries.outbox import PolledTable
    from cdc.sources.polling.queries.poll import Poll
    from slots.postgres import Connection

_TREES: Final = "unnest({roots}::oid[]) AS root, pg_partition_tree(root) AS tree"
_DIGEST: Final = f"(SELECT sum(relid::oid::int8)::int8 FROM {_TREES})"  # noqa: S608

# Returns an SQL condition for the rows of each recently attached partition. That is
# preferably the partition's constraint, which lets the planner skip it. A test of
# tableoid is used instead if there is no constraint, or if the constraint may name a
# type in a schema that the role cannot use.
_ATTACHED_SINCE: Final = f"""
SELECT root::int8,
       CASE WHEN strpos(bounds, '.') = 0 THEN bounds
            ELSE format('tableoid = ANY (%L::oid[])',
                        ARRAY(SELECT relid::oid FROM pg_partition_tree(tree.relid)))
       END,
       attached
  FROM {_TREES}, pg_get_partition_constraintdef(relid) AS bounds, LATERAL (
       SELECT {{xid}} FROM pg_inherits WHERE inhrelid = relid) AS i (attached)
 WHERE level > 0 AND attached >= {{since}} ORDER BY relid
"""  # noqa: S608


def partitions_digest(tables: Iterable[PolledTable]) -> sql.Composable:
    """Return an SQL expression for a number that changes with the set of partitions."""
    roots = _roots(tables)
    return sql.SQL(_DIGEST).format(roots=roots) if roots else sql.SQL("0")


async def selections(
    connection: Connection, tables: Sequence[PolledTable], poll: Poll
) -> AsyncGenerator[Sequence[PolledTable], None]:
    """Yield candidates for the partitions that ``tables`` had when ``poll`` ran.

    A poll does not record which partitions it saw. The first candidate is ``tables``
    with all current partitions. Later candidates omit partitions that may have been
    attached after the poll. The catalog is read again for each candidate, because more
    partitions may have been attached meanwhile.
    """
    tried: list[Sequence[PolledTable]] = []
    untried = [tables]
    while untried:
        tried.append(untried[0])
        yield untried[0]
        found = await _without_later_partitions(connection, tables, poll)
        untried = [
            selection
            for selection in found
            if selection != list(tables) and selection not in tried
        ]


async def as_counted(
    connection: Connection, tables: Sequence[PolledTable], poll: Poll
) -> tuple[Sequence[PolledTable], int]:
    """Return the tables as ``poll`` saw them, and the number of the poll's rows.

    A poll records how many rows committed between two snapshots. A partition that is
    attached later can add rows to that range, but the poll does not record which
    partitions existed. So the rows are counted again for each candidate set of
    partitions from :func:`selections`. The first set that matches the recorded count is
    returned.

    If no set matches, ``tables`` is returned unchanged, with its current count.
    """
    counts = []
    async with aclosing(selections(connection, tables, poll)) as candidates:
        async for selection in candidates:
            events, _ = await count_between(connection, selection, poll.prev, poll.now)
            if events == poll.events:
                return selection, events
            counts.append(events)
    return tables, counts[0]


async def _without_later_partitions(
    connection: Connection, tables: Sequence[PolledTable], poll: Poll
) -> list[Sequence[PolledTable]]:
    """Return two variants of ``tables`` without partitions attached after a poll.

    The first omits the partitions that were certainly attached later. The second also
    omits those that may have been.
    """
    if not (roots := _roots(tables)):
        return []
    now = poll.now
    query = sql.SQL(_ATTACHED_SINCE).format(
        roots=roots, xid=full_xid(sql.SQL("xmin")), since=now.xmin
    )
    # A snapshot lists no savepoints, so any xid from its xmin on may have been open.
    certain, possible = defaultdict(list), defaultdict(list)
    for root, constraint, xid in await connection.rows(query):
        possible[root].append(constraint)
        if xid >= now.xmax or xid in now.running:
            certain[root].append(constraint)
    return [
        [table._replace(omitted=tuple(later[table.oid])) for table in tables]
        for later in (certain, possible)
    ]


def _roots(tables: Iterable[PolledTable]) -> list[int]:
    return [table.oid for table in tables if table.is_partitioned]
