"""Publishes the backlog of a polling relay and then stops, for ``cdc switch``."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from cdc.errors import EventRefused
from cdc.relay.draining import Draining
from cdc.runtime_state import RuntimeState
from cdc.sources.polling.streaming.session import PollSession

if TYPE_CHECKING:
    from cdc.position import Position
    from cdc.relay.pipeline import Pipeline
    from cdc.sinks import Sink
    from cdc.sources.polling.queries.poll import Poll
    from cdc.sources.polling.verification.lease import PollLease


class _PollDrain(Draining, PollSession):
    _last: Poll

    async def drain(self, lease: PollLease, position: Position, last: Poll) -> Position:
        self._last = last
        while True:
            with suppress(EventRefused):  # the next round parks or skips that event
                await self._publish(lease, self.position or position, last, None)
                return self.position or position

    def _is_done(self, pipeline: Pipeline) -> bool:
        return pipeline.confirmed >= self._last.end


async def drain(lease: PollLease, sink: Sink) -> tuple[Position, Poll]:
    """Poll the outbox one last time, and publish every event committed so far.

    Returns the relay's resulting checkpoint, and the description of the last poll.
    """
    state = lease.state
    position, newest = await lease.next_position()
    last = (
        await state.polls.append(
            newest, state.outbox, state.server.timeline, even_empty=True
        )
        or newest
    )
    session = _PollDrain(state.config, sink, RuntimeState(), on_state=lambda *_: None)
    return await session.drain(lease, position, last), last
