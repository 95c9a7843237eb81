"""The loop behind ``Inbox.run()``, for every broker: receive, apply, acknowledge.

Only the loop waits, and only it uses the broker. Workers try a transaction once, and
report. A message that fails is finished too: it waits in the table for its retries.
After a transient error, the scheduler keeps it for another try.

A *chore* is database work that runs no handler: looking up a pause, checking for lost
commits, storing bookmarks, scanning the stored messages, or pruning. Only one runs at a
time, and ``upkeep.py`` chooses it.

During an operator's pause, or after a loss, the loop only stays alive for the broker,
and does chores. That can last for hours, so once its handlers have finished, it *lets
go*: it acknowledges the finished messages and, except on Kafka, gives up the others.
A paused loop that has let go is *resting*, and only then does its status say "paused".
"""

import asyncio
import logging
import threading
import time
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from walferry.inbox.loop.applying import Applier
from walferry.inbox.loop.backpressure import Backpressure
from walferry.inbox.loop.signals import set_by_signal
from walferry.inbox.loop.upkeep import Upkeep
from walferry.inbox.loop.workers import Work, workers_for
from walferry.inbox.operating.loss import EventsDeleted
from walferry.inbox.operating.pausing import NOTICE_S
from walferry.inbox.processing.handlers import handled_types
from walferry.inbox.status import SourceStatus
from walferry.inbox.stored.queries import StoredMessages, time_to_park_s
lazy from walferry.inbox.brokers.receiver import Receiver
lazy from walferry.inbox.loop.continuity import Continuity
lazy from walferry.inbox.operating.pruning import Pruning
lazy from walferry.inbox.processing.single import Processor

_POLL_S: Final = 0.25
_MOMENT_S: Final = 0.001
# While there is other work, a broker that had nothing is not asked again for this long.
_AFTER_EMPTY_S: Final = 0.05
# Kafka's default max.poll.interval.ms, after which the group gives up on a member too.
_STUCK_S: Final = 300.0
_LAST_CHORE_S: Final = 5.0
_log: Final = logging.getLogger("walferry.inbox")


class Options(NamedTuple):
    """The further arguments of ``Inbox.run()``, which describes them."""

    batch_size: int
    concurrency: int
    retry_delay_s: float | None
    pruning: Pruning | None
    stop: threading.Event | asyncio.Event | None


class Loop:
    """One call of ``Inbox.run()``. Any thread may ask for its state."""

    def __init__(
        self,
        receiver: Receiver,
        processor: Processor,
        stored: StoredMessages,
        continuity: Continuity,
        options: Options,
    ) -> None:
        batch_size, concurrency, delay_s, pruning, stop = options
        self.queue = receiver.queue
        self._receiver = receiver
        self._consumer = processor.consumer
        self._handlers = processor.handler
        self._concurrency = concurrency
        pause_s = time_to_park_s(processor.attempts, delay_s)
        self._pressure = Backpressure(
            pause_s, receiver.source_of, mixes_topics=receiver.mixes_topics
        )
        self._upkeep = Upkeep(
            *(processor, stored, continuity, pruning, self._pressure),
            batch_size=batch_size,
            concurrency=concurrency,
        )
        self._applier = Applier(
            processor,
            receiver,
            self._pressure,
            self._upkeep,
            batch_size=batch_size,
            concurrency=concurrency,
            retry_delay_s=delay_s,
        )
        self._pause = self._upkeep.pause
        self._is_resting = False  # paused, and the last handler has finished
        self._continuity = continuity
        self._let_go_at: float | None = None  # set during the wait after a loss
        self._workers = workers_for(processor.database, concurrency)
        self._signalled = threading.Event()
        self._stop = stop or self._signalled
        self._polled_at = time.monotonic()
        self._empty_at = -inf
        self._slowed: dict[str, str] = {}
        self.failure: str | None = None
        self.has_ended = False

    @property
    def is_alive(self) -> bool:
        since = min(self._polled_at, self._workers.busy_since)
        return not self.has_ended and time.monotonic() - since < _STUCK_S

    @property
    def error(self) -> str | None:
        stall = None if self.has_ended else self._applier.error
        loss = self._continuity.error if self._continuity.loss else None
        error = self.failure or loss or stall
        return error or self._upkeep.error or self._receiver.error

    @property
    def paused_until(self) -> float | None:
        """When a pause ends, as Unix time; 0 without one, and None if it is unknown."""
        return None if self.has_ended else self._pause.deadline

    def status(self) -> list[SourceStatus]:
        return [self._status_of(source) for source in self._receiver.status()]

    def _status_of(self, source: SourceStatus) -> SourceStatus:
        name = source.name
        if self.has_ended or self.failure:
            return SourceStatus(name, "stopped", self.failure or "run() has returned")
        if not self.is_alive:
            reason = "a handler or a request has not returned for five minutes"
            return SourceStatus(name, "waiting", reason)
        if self._is_resting and not self._pause.is_overdue():
            return SourceStatus(name, "paused", "an operator has paused the consumer")
        outage = self._continuity.outage or self._applier.outage
        if outage := outage or self._upkeep.outage:
            return SourceStatus(name, "waiting", outage)
        if source.state == "consuming" and (cause := self._slowed.get(name)):
            return SourceStatus(name, "paused", cause)
        return source

    async def run(self) -> None:
        try:
            with set_by_signal(self._signalled):
                await self._consume()
                await self._receiver.acknowledge()
        except asyncio.CancelledError:
            with suppress(Exception):  # it only saves the next start some duplicates
                if work := await self._continuity.last_chore():
                    (await asyncio.wait_for(work, _LAST_CHORE_S))()
            await self._receiver.acknowledge()
            raise
        finally:
            self.has_ended = True
            await self._receiver.close()

    async def _consume(self) -> None:
        workers = self._workers
        try:
            while workers.running or not self._is_stopping():
                await self._wait()
                await workers.collect(0)
                self._pause_sources()
                await self._follow_pause()
                await self._follow_database()
                await self._start_work()
            await self._bookmark_finished()
        except Exception as error:
            if isinstance(error, EventsDeleted):
                error.advise_audit(self._consumer, handled_types(self._handlers))
            # In a background task, nobody may see the exception until shutdown.
            _log.exception("consumer %r has stopped", self._consumer)
            self.failure = repr(error)
            while workers.running:
                with suppress(Exception):  # the first one is raised
                    await workers.collect(_POLL_S)
            raise
        finally:
            await workers.close()

    async def _bookmark_finished(self) -> None:
        """Let the broker's position pass all finished messages, before letting go."""
        if work := await self._continuity.last_chore():
            await self._workers.start(work)
            while self._workers.running:
                await self._workers.collect(_POLL_S)

    async def _wait(self) -> None:
        """Return once work may start, or a short time has passed.

        The loop cannot wait for the broker and the workers at once, so it picks one.
        """
        wait_s = self._time_to_next_start(_POLL_S)
        if (
            self._is_stopping()
            or self._may_be_paused()
            or not self._continuity.allows_handlers()
            or not self._applier.wants_more()
        ):
            await self._wait_without_receiving(wait_s)
        elif self._expects_other_work():
            await self._wait_for_workers(min(wait_s, _AFTER_EMPTY_S))
        else:
            await self._wait_for_broker(wait_s)

    def _expects_other_work(self) -> bool:
        """Return whether work may start soon although no message arrives."""
        has_upkeep = bool(self._workers.running) and self._upkeep.is_active()
        return has_upkeep or self._applier.has_waiting()

    async def _wait_for_broker(self, wait_s: float) -> None:
        until = time.monotonic() + wait_s
        if not await self._receive(wait_s) and self._workers.running:
            await self._collect(until)  # the broker may have answered early

    async def _wait_for_workers(self, wait_s: float) -> None:
        until = time.monotonic() + wait_s
        if not await self._receive(0):
            await self._collect(until)

    async def _wait_without_receiving(self, wait_s: float) -> None:
        now = time.monotonic()
        if wait_s and not self._workers.running:
            await self._keep_alive(max(wait_s, _MOMENT_S))
        elif now - self._polled_at > _POLL_S:
            is_full = self._may_be_paused() or self._applier.is_full()
            await self._keep_alive(_MOMENT_S if is_full else 0)
        if self._workers.running:
            await self._collect(now + wait_s)

    async def _collect(self, until: float) -> None:
        await self._workers.collect(self._time_to_next_start(until - time.monotonic()))

    def _time_to_next_start(self, limit_s: float) -> float:
        return max(min(self._next_start() - time.monotonic(), limit_s), 0)

    async def _receive(self, timeout_s: float) -> bool:
        if not timeout_s and time.monotonic() < self._empty_at + _AFTER_EMPTY_S:
            return False
        await self._receiver.receive(self._applier.receive_limit, timeout_s)
        self._polled_at = time.monotonic()
        has_arrivals = self._applier.schedule_arrivals()
        self._empty_at = -inf if has_arrivals else self._polled_at
        return has_arrivals

    async def _keep_alive(self, wait_s: float) -> None:
        await self._receiver.keep_alive(wait_s)
        self._polled_at = time.monotonic()
        self._applier.schedule_arrivals()

    async def _start_work(self) -> None:
        """Start what is due. Without concurrency, that is one transaction at most."""
        if self._is_stopping():
            return
        if self._upkeep.next_chore(is_idle=self._is_idle()) <= time.monotonic():
            await self._workers.start(self._upkeep.chore(self._applier.scope()))
            return
        for _ in range(self._concurrency):
            if not (self._free_workers() and (work := self._next_work())):
                return
            await self._workers.start(work)

    def _next_work(self) -> Work | None:
        # Also during a transient error: its message may need a stored one's effect.
        if self._upkeep.next_retry(is_idle=self._is_idle()) <= time.monotonic():
            return self._upkeep.retry()
        return self._applier.next_work()

    def _next_start(self) -> float:
        """Return when work can start, unless a message or a report comes before."""
        if self._is_stopping():
            return inf
        is_idle = self._is_idle()
        chore_at = self._upkeep.next_chore(is_idle=is_idle)
        if not self._free_workers():
            return chore_at
        retry_at = self._upkeep.next_retry(is_idle=is_idle)
        return min(chore_at, retry_at, self._applier.next_start())

    def _free_workers(self) -> int:
        """Return how many handlers may start."""
        if not self._upkeep.allows_handlers():
            return 0
        # A suspect runs alone, so that only the cause of a crash is parked for it.
        limit = 1 if self._upkeep.has_suspect else self._concurrency
        return max(limit - len(self._workers.running) + self._upkeep.has_chore, 0)

    def _is_idle(self) -> bool:
        """Return whether no new message waits, here or in the broker."""
        return self._empty_at > -inf and not self._applier.has_waiting()

    def _pause_sources(self) -> None:
        reasons = self._pressure.reasons()
        for source, reason in reasons.items() - self._slowed.items():
            _log.warning("slowing down topic %r: %s", source, reason)
        for source in self._slowed.keys() - reasons.keys():
            _log.warning("topic %r is back at full speed", source)
        self._slowed = reasons
        self._applier.pause(
            self._pressure.paused(time.monotonic()) if reasons else set()
        )

    def _may_be_paused(self) -> bool:
        is_halted = self._pause.is_paused or self._continuity.outage is not None
        return is_halted or not self._pause.has_answer

    async def _follow_database(self) -> None:
        continuity = self._continuity
        if not self._is_stopping():
            await continuity.follow()
        if not continuity.allows_handlers():  # it may have revoked messages
            self._applier.schedule_arrivals()
        if not continuity.loss:
            self._let_go_at = None
        elif self._let_go_at is None:
            # Not at once, or an instance that knows of no loss would take the queue.
            self._let_go_at = time.monotonic() + NOTICE_S
        elif time.monotonic() >= self._let_go_at and not self._workers.running:
            await self._receiver.let_go()
            self._applier.schedule_arrivals()
            self._let_go_at = inf

    async def _follow_pause(self) -> None:
        if self._is_resting and not self._pause.is_paused:
            self._is_resting = False
            _log.warning("consumer %r resumes", self._consumer)
        elif self._pause.is_paused and not (self._is_resting or self._workers.running):
            await self._bookmark_finished()
            await self._receiver.let_go()
            self._applier.schedule_arrivals()
            self._is_resting = True
            _log.warning("consumer %r is paused by an operator", self._consumer)

    def _is_stopping(self) -> bool:
        return self._signalled.is_set() or self._stop.is_set()
