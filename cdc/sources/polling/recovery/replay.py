"""``cdc replay --unproven`` for a polling relay."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import structlog
from psycopg import sql

from cdc.parking.entry import Outcome
from cdc.position.gaps import with_infinite_horizon
from cdc.recovery.unproven import publish_unproven
from cdc.sources.polling.queries.outbox import (
    count_between,
    rows_between,
    snapshot,
    transactions_after,
)
from cdc.sources.polling.queries.partitions import as_counted
from cdc.sources.polling.queries.poll import Poll, Visibility
from cdc.sources.polling.streaming import insert_counts
from cdc.sources.polling.streaming.drain import drain
from cdc.sources.polling.streaming.requeued import publish_requeued, share_run_id
from cdc.sources.polling.verification.copied_rows import count_copies
from cdc.sources.polling.verification.lease import PollLease, lead
from cdc.sources.polling.verification.receipt_upkeep import backfilled
from cdc.sources.polling.verification.restored_rows import refuse_restored_rows
from cdc.table.published.rows import unpublished_in
from cdc.table.snapshot.bounds import Bounds, Unproven
from cdc.table.snapshot.reader import open_snapshot
from slots.postgres import SCAN_LIMIT_S, statement_limit

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.recovery.progress import Progress
    from cdc.recovery.publisher import RowPublisher
    from cdc.sources.polling.verification.state import PollState

_log = structlog.get_logger("cdc.recovery")

_OMITTED: Final = """
SELECT DISTINCT txid::text::int8
  FROM (SELECT txid FROM ({}) AS every
        EXCEPT ALL SELECT txid FROM ({}) AS counted) AS omitted
"""


class _Plan(NamedTuple):
    """The order in which a replay publishes the rows that polling may have missed.

    A *copy* is a row that was inserted with an earlier transaction's ``txid``, as by
    ``INSERT ... SELECT *``. A copy looks older than it is, and must not overtake rows
    that were written before it.

    Attributes:
        has_two_passes: whether the copies are published after all other missed rows.
        drains: whether the relay's backlog is also published before the copies.

    """

    has_two_passes: bool = False
    drains: bool = False


async def replay_unproven(run: RowPublisher) -> Progress:
    """Publish the rows that polling may have missed, and mark them as published.

    Missed rows are of two kinds. Some lie in *gaps*, which are xid ranges that the
    relay may never have seen. Others are *copies*, which were inserted with the
    ``txid`` of an earlier row.

    Rows in gaps are older than the relay's backlog, but copies may be newer. If there
    may be such newer copies, the rows in gaps are published first, then the backlog,
    and the copies last.

    Compacted topics also need a separate pass for each kind. A row in a gap is omitted
    if the topic has a record with the same key from after the gap. A single pass would
    apply this rule to copies too, although a copy may be newer than that record.
    """
    async with lead(run.config, run.sink.positions) as lease:
        position, newest = await lease.next_position()
        await refuse_restored_rows(lease.state.connection, run.config.source.tables)
        await share_run_id(lease, run, position)
        plan = _Plan() if run.dry_run else await _plan(lease.state, position, newest)
        if not plan.has_two_passes:
            return await _publish(run, lease, position, newest)
        position = await _with_gaps_receipted(lease.state, position, newest)
        gaps = await _publish(run, lease, position, newest, with_copies=False)
    if plan.drains:
        _log.info(
            "streaming_backlog",
            reason="queued events may be older than rows with a copied txid, and are"
            " published first",
        )
        async with lead(run.config, run.sink.positions) as lease:
            await drain(lease, run.sink)
    async with lead(run.config, run.sink.positions) as lease:
        position, newest = await lease.next_position()
        gaps.withheld.pop(Outcome.SKIPPED.value, None)  # they are counted again
        return gaps.plus(await _publish(run, lease, position, newest))


async def _publish(
    run: RowPublisher,
    lease: PollLease,
    position: Position,
    newest: Poll,
    *,
    with_copies: bool = True,
) -> Progress:
    """Publish the rows that polling may have missed, and store the new position.

    The rows are sought among the transactions that polling has already passed.

    Polling never selects a row that was inserted with an earlier transaction's
    ``txid``. ``with_copies`` says whether to publish such rows too.
    """
    state = lease.state
    receipts = position.polling.receipts
    if with_copies and not run.dry_run:
        position = await _with_copies_credited(state, position, newest)
        if credited := position.polling.tally:
            position = position.with_polling(tally=credited._replace(copies=0))
        # Rows of the transactions that have ended by now will get receipts. The replay
        # takes its snapshot after this, so it sees all of those rows.
        receipts = await state.receipts.covering_ended(state.connection)
    async with replace(run, lease=lease) as leader:
        proven, progress = await publish_unproven(
            leader,
            state.connection,
            position,
            state.outbox.oids.values(),
            polled=partial(
                _passed, state, position.end_lsn, newest, with_copies=with_copies
            ),
        )
        proven = proven.with_polling(receipts=receipts)
        proven, requeued = await publish_requeued(lease, leader, proven)
        if not run.dry_run:
            # Store it first: a failed backfill must not cause a second replay.
            await lease.write(proven)
            await lease.write(await backfilled(state, proven, newest))
    return progress.plus(requeued)


async def _with_copies_credited(
    state: PollState, position: Position, newest: Poll
) -> Position:
    """Return the position with an updated count of rows that have a copied ``txid``.

    A row has a copied ``txid`` if it was inserted with an earlier transaction's id, as
    by ``INSERT ... SELECT *``. Postgres's statistics count the insert, but no poll
    reads the row. Unless such rows are counted separately, the relay reports them as
    deleted before they were polled.
    """
    if position.polling.tally is None:
        return position
    passed = (await _passed(state, position.end_lsn, newest)).polled or ""
    async with statement_limit(state.connection, SCAN_LIMIT_S):
        copies = await count_copies(state, position, Visibility.parse(passed))
    return position.with_polling(
        tally=insert_counts.with_copies(position.polling.tally, copies)
    )


async def _with_gaps_receipted(
    state: PollState, position: Position, newest: Poll
) -> Position:
    """Mark the rows in gaps as read, so that a two-pass replay sends them only once.

    Gaps are xid ranges that the relay may have missed. The first pass publishes the
    rows in gaps, and then removes the gaps from the position.

    The second pass looks for rows that were inserted with an earlier transaction's
    ``txid``. It skips rows that have a receipt, the stored hash that marks a row as
    read. So this function writes receipts for the rows in gaps. Writing them early is
    safe: a row counts as possibly unpublished for as long as its gap exists.

    Returns the position, updated by :func:`_with_copies_credited`.
    """
    position = await _with_copies_credited(state, position, newest)
    connection, config = state.connection, state.config
    if gaps := await unpublished_in(connection, position, state.outbox.oids.values()):
        passed = await _passed(state, position.end_lsn, newest, with_copies=False)
        rows = replace(passed, gaps=gaps, position=with_infinite_horizon(position))
        bounds = Bounds(unproven=rows)
        async with open_snapshot(connection, None) as view:
            selection = await view.select(config.source, config.mapping, bounds)
        async with statement_limit(connection, SCAN_LIMIT_S):
            await state.receipts.add_selected(connection, selection)
    return position


async def _plan(state: PollState, position: Position, newest: Poll) -> _Plan:
    """Decide whether rows with a copied ``txid`` must come last in the replay.

    A row has a copied ``txid`` if it was inserted with an earlier transaction's id, as
    by ``INSERT ... SELECT *``. Such a row looks older than it is. If all rows were
    published in ``txid`` order, it could overtake rows that were written before it.
    """
    waiting = [
        poll async for poll in state.polls.after(position.end_lsn) if poll.events
    ]
    since = waiting[0].prev if waiting else newest.now
    connection, config = state.connection, state.config
    gaps = await unpublished_in(connection, position, state.outbox.oids.values())
    async with open_snapshot(connection, None) as view:
        now = Visibility(view.xmax, view.xmax)
        queued, _ = await count_between(connection, state.outbox.tables, since, now)
        if not queued and not gaps:
            return _Plan()
        count = partial(view.count, config.source, config.mapping)
        rows = Unproven(
            gaps=gaps, position=with_infinite_horizon(position), polled=str(since)
        )

        async def has_copies(horizon: int | None) -> bool:
            every = Bounds(horizon=horizon, unproven=rows)
            others = replace(every, unproven=replace(rows, with_copies=False))
            return await count(every) > await count(others)

        drains = await has_copies(since.xmin)
        return _Plan(drains or (bool(gaps) and await has_copies(None)), drains)


async def _passed(
    state: PollState, number: int, newest: Poll, *, with_copies: bool = True
) -> Unproven:
    """Return a filter for the transactions that polling will not read again.

    Polling numbers its events consecutively, and resumes at event ``number``. The
    filter selects the transactions before that event. A replay searches these
    transactions for missed rows.

    A later transaction may have rows in a partition that was attached after the
    transaction was polled. The relay will never publish those rows, so the filter
    selects that transaction too. The relay has yet to publish the transaction's other
    rows, so the filter also lists the transaction in ``queued``.
    """
    queued, omitted = set(newest.now.running), set[int]()
    async with statement_limit(state.connection, SCAN_LIMIT_S):
        async for poll in state.polls.after(number):
            left, partly = await _left_to_relay(state, poll, number - poll.first)
            queued |= left - partly
            omitted |= left & partly
    xmax = newest.now.xmax
    visible = Visibility(min(queued, default=xmax), xmax, tuple(sorted(queued)))
    return Unproven(polled=str(visible), queued=omitted, with_copies=with_copies)


async def _left_to_relay(
    state: PollState, poll: Poll, done: int
) -> tuple[set[int], set[int]]:
    """Return the ids of a poll's unfinished and of its partly missed transactions.

    The first ``done`` events of the poll are published. A transaction is unfinished if
    it has events beyond that point.

    A transaction is partly missed if it has rows in a partition that was attached after
    the poll. A transaction can be in both sets.
    """
    connection, whole = state.connection, state.outbox.of(poll)
    if not whole:
        return set(), set()
    tables, _ = await as_counted(connection, whole, poll)
    rows = partial(rows_between, prev=poll.prev, now=snapshot(poll.now))
    queued = set(await transactions_after(connection, rows(tables), done))
    if tables == whole:
        return queued, set()
    omitted = sql.SQL(_OMITTED).format(rows(whole), rows(tables))
    return queued, {txid for (txid,) in await connection.rows(omitted)}
