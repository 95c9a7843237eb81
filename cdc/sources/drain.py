"""Publishes the backlog up to a given point and then stops, for ``cdc switch``."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from cdc.errors import EventRefused, Undelivered
from cdc.metrics import RelayMetrics
from cdc.relay.attempt import Attempt
from cdc.relay.lock import alongside
from cdc.sources.polling.session import PollSession

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from cdc.position import Position
    from cdc.relay.pump import Relay
    from cdc.sinks import Sink
    from cdc.sources.polling.lease import PollLease
    from cdc.sources.polling.poll import Poll

STALL_LIMIT_S: Final = 60.0
_CHECK_S: Final = 0.05


class Draining(Attempt):
    """A relay run that stops once :meth:`_is_done` is true, or the sink stalls."""

    @abstractmethod
    def _is_done(self, relay: Relay) -> bool:
        """Return whether all events to drain are acknowledged and checkpointed."""

    @property
    def position(self) -> Position | None:
        """The last stored position; None before the session has started."""
        return None if self._relay is None else self._relay.position

    async def _run_with_monitors(
        self, relay: Relay, watching: Coroutine[Any, Any, None]
    ) -> None:
        async with alongside(self._stop_when_done(relay)):
            await super()._run_with_monitors(relay, watching)

    async def _stop_when_done(self, relay: Relay) -> None:
        while not self._is_done(relay):
            if self._metrics.oldest_unacknowledged_s() > STALL_LIMIT_S:
                why = next(iter(self._sink.troubles), "the sink does not answer")
                raise Undelivered(
                    f"the backlog cannot be published: {why}",
                    hint="nothing is lost; fix that, then run the command again",
                )
            await asyncio.sleep(_CHECK_S)
        relay.stop(grace_s=self._config.grace_s)


class _PollDrain(Draining, PollSession):
    _last: Poll

    async def drain(self, lease: PollLease, position: Position, last: Poll) -> Position:
        self._last = last
        while True:
            with suppress(EventRefused):  # the next round parks or skips that event
                await self._publish(lease, self.position or position, last, None)
                return self.position or position

    def _is_done(self, relay: Relay) -> bool:
        return relay.confirmed >= self._last.end


async def drain(lease: PollLease, sink: Sink) -> tuple[Position, Poll]:
    """Publish every committed event; return the position and the last poll."""
    state = lease.state
    position, newest = await lease.next_position()
    last = (
        await state.polls.append(
            newest, state.outbox, state.server.timeline, even_empty=True
        )
        or newest
    )
    session = _PollDrain(state.config, sink, RelayMetrics(), on_state=lambda *_: None)
    position = await session.drain(lease, position, last)
    # The slot that takes over publishes every insert, whatever its txid.
    copies = position.coverage.copies
    ended = copies and copies._replace(end=last.now.xmax)
    return position.with_coverage(copies=ended), last
