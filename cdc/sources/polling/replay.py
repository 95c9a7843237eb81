"""``cdc replay --unproven`` for a polling relay."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from psycopg import sql

from cdc.recovery.unproven import publish_unproven
from cdc.sources.polling.lease import lead
from cdc.sources.polling.outbox import rows_between, snapshot
from cdc.sources.polling.poll import Poll, Visibility
from slots.postgres import SCAN_LIMIT_S, statement_limit

if TYPE_CHECKING:
    from cdc.recovery.progress import Progress
    from cdc.recovery.publisher import RowPublisher
    from cdc.sources.polling.state import PollState

_QUEUED: Final = """
SELECT txid::text::int8
  FROM (SELECT txid, sum(count(*)) OVER (ORDER BY max(seq), txid) AS upto
          FROM ({rows}) AS polled GROUP BY txid) AS counted
 WHERE upto > {done}
"""


async def replay_unproven(run: RowPublisher) -> Progress:
    """Publish the rows that polling may have missed, and record them as published."""
    async with lead(run.config, run.sink.positions) as lease:
        state = lease.state
        position, newest = await lease.next_position()
        passed = await _passed(state, position.end_lsn, newest)
        async with replace(run, leading=lease.leading) as leader:
            position, progress = await publish_unproven(
                leader,
                state.connection,
                position,
                state.outbox.oids.values(),
                polled=str(passed),
            )
            if not run.dry_run:
                await lease.write(position)
        return progress


async def _passed(state: PollState, number: int, newest: Poll) -> Visibility:
    """Return a snapshot that sees exactly the transactions before an event number."""
    queued = set(newest.now.running)
    async with statement_limit(state.connection, SCAN_LIMIT_S):
        async for poll in state.polls.after(number):
            if tables := state.outbox.of(poll):
                rows = rows_between(tables, poll.prev, snapshot(poll.now))
                query = sql.SQL(_QUEUED).format(
                    rows=rows, done=int(number) - poll.first
                )
                queued.update(txid for (txid,) in await state.connection.rows(query))
    xmax = newest.now.xmax
    return Visibility(min(queued, default=xmax), xmax, tuple(sorted(queued)))
