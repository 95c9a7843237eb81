"""Keeps a session that streams from a standby on the timeline on which it began.

A standby follows a promotion, or is promoted itself, without a word in the stream. A
position that went on naming the old timeline would later look as if it had read WAL
that the promoted server lacks. So the session ends before it passes on anything from
the new timeline, and the next one stores that timeline before it publishes.

Only ``IDENTIFY_SYSTEM`` reports a standby's timeline at once and without further
privileges, so this takes a second replication connection.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from cdc.errors import StreamLost, TimelineChanged
from cdc.position import ServerState
from cdc.relay.leadership import QUERY_TIMEOUT_S
from cdc.sources.slot.streaming.checked_stream import Check
from cdc.table.catalog.server_state import server_started
from cdc.wal.frames import Frame
from walferry_base.postgres import Connection, Target, connect


@asynccontextmanager
async def timeline_check(target: Target, server: ServerState) -> AsyncIterator[Check]:
    """Yield a check that raises TimelineChanged once ``server`` has left its own."""
    async with await connect(target, replication=True) as replication:
        async with replication.within(QUERY_TIMEOUT_S):
            if await server_started(replication) != server.started_us:
                raise StreamLost("the DSN leads to more than one standby")
        yield partial(_require_timeline, replication, server.timeline)


async def _require_timeline(
    replication: Connection, timeline: int, _frames: list[Frame]
) -> None:
    async with replication.within(QUERY_TIMEOUT_S):
        ((_, now, _, _),) = await replication.rows("IDENTIFY_SYSTEM")
    if int(now) != timeline:
        raise TimelineChanged(f"reconnecting, as the standby is on timeline {now} now")
