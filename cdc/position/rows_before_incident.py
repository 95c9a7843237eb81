"""Tells the rows that were unproven before an incident from those that it has missed.

Both lie in gaps (:mod:`cdc.position.gaps`), but another program may have published the
older ones long ago, such as those from before ``cdc init``. So a recovery replays them
only with ``--all``.

A row is left out only if it is in an older gap, and its xid is below the incident's.
The older gaps are stored again afterwards, so a row that is left out stays unproven.
"""

from collections.abc import Callable, Mapping

from cdc.position.gaps import EVERYTHING, NO_END, carried_over, with_gaps
from cdc.position.record import UNCHANGED, Covered, Gap, PastResnapshot, Position
from cdc.position.record.coverage import MAX_PAST_RESNAPSHOTS, OlderRows


def older_rows(known: Position, tables: Mapping[str, int]) -> OlderRows:
    """Return the older rows on a server that continues the xids of position ``known``.

    ``tables`` maps each table's name to its current oid.
    """
    below, gaps = _before_incident(known)
    covered = []
    for name, oid in tables.items():
        former = next((t.oid for t in known.identity.tables if t.name == name), oid)
        if its_gaps := gaps.get(former):
            # In a rebuilt table, nothing but its time is sure to identify a row.
            is_traceable = former == oid or all(
                gap.latest and gap.latest.time for gap in its_gaps
            )
            covered.append(Covered(oid, 0, its_gaps if is_traceable else EVERYTHING))
    return OlderRows(below, tuple(covered))


def older_rows_elsewhere(
    known: Position, tables: Mapping[str, int], *, below: int
) -> OlderRows:
    """Return the older rows on another server, where only their times identify them.

    ``below`` is the xid on that server at which the missed rows begin.
    """
    _, gaps = _before_incident(known)
    former = tuple(Covered(oid, 0, its_gaps) for oid, its_gaps in gaps.items())
    known = known.with_coverage(covered=former, attachments=None)
    dated = {table.table: table for table in carried_over(known, tables, next_xid=0)}
    oids = [
        tables[table.name]
        for table in known.identity.tables
        if table.oid in gaps and table.name in tables
    ]
    return OlderRows(
        # The rows of an unfinished replay may have any xid there.
        0 if known.losses.skipped_rows else below,
        tuple(dated.get(oid, Covered(oid, 0, EVERYTHING)) for oid in oids),
    )


def _before_incident(known: Position) -> tuple[int, dict[int, tuple[Gap, ...]]]:
    """Return the xid at which the missed rows begin, and the older gaps by table."""
    coverage = known.coverage
    if known.losses.skipped_rows is None:
        # A gap is open only until the relay resumes, so it is part of this incident.
        gaps = _gaps(coverage.covered, lambda gap: gap.end != NO_END or not gap.first)
        return coverage.horizon or 0, gaps
    if (stored := coverage.older_rows) is not None:
        return stored.below, {table.table: table.gaps for table in stored.covered}
    # Any gap may be the unfinished one. Rows from before `cdc init` are in the first.
    starts = [gap.first for table in coverage.covered for gap in table.gaps]
    below = min(filter(None, starts), default=0)
    return below, _gaps(coverage.covered, lambda gap: not gap.first)


def _gaps(
    covered: tuple[Covered, ...], is_older: Callable[[Gap], bool]
) -> dict[int, tuple[Gap, ...]]:
    found = {table.table: tuple(filter(is_older, table.gaps)) for table in covered}
    return {table: gaps for table, gaps in found.items() if gaps}


def with_uncovered(older: OlderRows, position: Position) -> OlderRows:
    """Add the earlier rows of the tables that ``position`` no longer covers.

    After a new row filter, for example, any row may have been excluded until then.
    """
    known = position.coverage
    earlier = Gap(0, NO_END if known.horizon is None else known.horizon, UNCHANGED)
    uncovered = tuple(
        Covered(table.oid, 0, (earlier,))
        for table in position.identity.tables
        if table.oid not in known.by_table
    )
    if not uncovered:
        return older
    others = (table for table in older.covered if table.table in known.by_table)
    return OlderRows(0, (*others, *uncovered))


def still_unproven(proven: Position, older: OlderRows, run_id: str) -> Position:
    """Return the position to store after the replay ``run_id`` has left rows out.

    ``proven`` is the position as if it had published them too. The result also keeps a
    later replay of the rows from before ``cdc init`` from overwriting this one's events
    in a compacted topic.
    """
    proven = proven.with_coverage(older_rows=None)
    gaps = {table.table: table.gaps for table in older.covered}
    if ends := [first.end for first, *_ in gaps.values() if not first.first]:
        this = PastResnapshot(run_id, proven.epoch, min(older.below, *ends))
        past = (*proven.coverage.resnapshots, this)[-MAX_PAST_RESNAPSHOTS:]
        proven = proven.with_coverage(resnapshots=past)
    return with_gaps(proven, gaps) if gaps else proven
