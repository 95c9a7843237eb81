"""The new messages of a loop: schedules them, tries them, and finishes them."""

import time
from collections import deque
from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Final

from walferry.inbox.loop.read_only import ReadOnlyLimit
from walferry.inbox.loop.scheduler import MAX_WAITING, Job, Scheduler, Stall
from walferry.inbox.processing.backoff import after_transient_errors
from walferry.inbox.processing.batch_sizes import BatchSizes
from walferry.inbox.processing.batches import attempt_batch, batch_of, next_size
from walferry.inbox.stored.queries import Scope
lazy from walferry.inbox.brokers.receiver import Receiver
lazy from walferry.inbox.loop.backpressure import Backpressure
lazy from walferry.inbox.loop.upkeep import Upkeep
lazy from walferry.inbox.loop.workers import Report, Work
lazy from walferry.inbox.message import Message
lazy from walferry.inbox.processing.single import Processor, Result

# After this long, a message's transient errors count as an outage although others pass.
_OUTAGE_S: Final = 60.0
_MAX_RECEIVED: Final = 1000


class Applier:
    """Hands out the transactions for new messages, and takes in their results.

    Attributes:
        receive_limit: how many messages to ask the broker for at once.

    """

    def __init__(  # noqa: PLR0913 - the loop's parts and options
        self,
        processor: Processor,
        receiver: Receiver,
        pressure: Backpressure,
        upkeep: Upkeep,
        *,
        batch_size: int,
        concurrency: int,
        retry_delay_s: float | None,
    ) -> None:
        self._processor = processor
        self._receiver = receiver
        self._pressure = pressure
        self._upkeep = upkeep
        self._continuity = upkeep.continuity
        self._retry_delay_s = retry_delay_s
        self._scheduler = Scheduler(concurrency)
        self._sizes = BatchSizes(batch_size)
        self._received: set[tuple[str, str | None]] = set()
        self._arrived = deque["Message"]()
        self._fatal: Message | None = None
        self._finished_at = -inf
        self._read_only = ReadOnlyLimit(processor.database)
        self.receive_limit = max(batch_size, self._scheduler.wanted_keys)

    @property
    def error(self) -> str | None:
        """The transient error that holds up a message, if any."""
        stalls = self._scheduler.stalls.copy()
        return next((stall.error for stall in stalls.values()), None)

    @property
    def outage(self) -> str | None:
        """The same, if it has lasted, or no other message has finished since."""
        since = self._finished_at
        lasting = (
            stall.error
            for stall in self._scheduler.stalls.copy().values()
            if stall.since >= since or time.monotonic() - stall.since > _OUTAGE_S
        )
        return next(lasting, None)

    def scope(self) -> Scope:
        """Return the stored messages to retry; other loops may have other handlers."""
        receiver = self._receiver
        # So that a queue's replacement retries what that has left. The topic alone is
        # not enough: queues can share one, and have different handlers for its types.
        received = frozenset(self._received) if receiver.mixes_topics else None
        return Scope(receiver.topics(), receiver.queue, received)

    def wants_more(self) -> bool:
        return self._scheduler.wants_more() and not self._arrived

    def has_waiting(self) -> bool:
        return self._scheduler.waiting > 0

    def is_full(self) -> bool:
        """Return whether the broker must not deliver even a single message."""
        # Far above where it stops asking, so that Kafka is rarely paused and resumed.
        limit = 2 * MAX_WAITING + self.receive_limit
        return self._scheduler.is_stalled() or self._scheduler.waiting > limit

    def next_start(self) -> float:
        return self._scheduler.next_start()

    def pause(self, sources: set[str]) -> None:
        self._receiver.pause(sources)
        self._scheduler.pause(sources)

    def schedule_arrivals(self) -> bool:
        """Identify and schedule what has arrived; return whether anything has."""
        receiver = self._receiver
        if receiver.take_revoked():
            self._drop_revoked()
        self._arrived += (messages := receiver.take_arrivals())
        # A message that will end the loop has no known key, so any could overtake it.
        while self._arrived and not (
            self._fatal and receiver.is_unfinished(self._fatal)
        ):
            if receiver.is_unfinished(message := self._arrived.popleft()):
                self._schedule(message)
        return bool(messages)

    def _schedule(self, message: Message) -> None:
        if (arrival := self._processor.admit(message)) is None:
            self._receiver.finish(message)
            return
        if arrival.error:
            self._fatal = message
        shows_handler = self._receiver.mixes_topics and not arrival.is_held
        if shows_handler and len(self._received) < _MAX_RECEIVED:
            self._received.add((message.topic, message.type))
        # Not ordered_by alone: it can differ between the event types of one key.
        has_own_key = self._processor.identifier.key_of is not None
        key = arrival.message.ordered_by if has_own_key else message.key
        source = self._receiver.source_of(message.topic)
        if self._receiver.may_drop(message):
            arrival = arrival._replace(is_at_risk=True)
            self._upkeep.give_way()
        self._scheduler.add(message, arrival, key, source)

    def next_work(self) -> Work | None:
        limit = next_size(self._processor, self._sizes)
        jobs = self._scheduler.start(time.monotonic(), limit)
        for job in jobs:
            self._receiver.note_start(job.message)
        return self._try(jobs, self._continuity.server.name) if jobs else None

    async def _try(self, jobs: Sequence[Job], server: str | None) -> Report:
        processor, first = self._processor, jobs[0].arrival
        if len(batch := batch_of(job.arrival for job in jobs)) > 1:
            # Batches exclude concurrency, so this runs in the loop's thread.
            results = await attempt_batch(processor, batch, self._sizes)
            return partial(self._finish, server, jobs, results)
        try:
            with self._continuity.server.only(server):
                result = await processor.attempt(first)
        except Exception as error:
            if first.error:
                raise
            await processor.tolerate(error, first.event_id)
            return partial(self._stall, jobs, error)
        return partial(self._finish_one, server, jobs, result)

    def _finish_one(
        self, server: str | None, jobs: Sequence[Job], result: Result
    ) -> None:
        self._sizes.finished(1, has_failed=result in {"retrying", "parked"})
        self._finish(server, jobs, [result])

    def _finish(
        self, server: str | None, jobs: Sequence[Job], results: Sequence[Result]
    ) -> None:
        now = self._finished_at = time.monotonic()
        self._read_only.note_success()
        self._scheduler.end(jobs, len(results))
        self._continuity.note(server, map(_as_committed, jobs, results, strict=False))
        for job, result in zip(jobs, results, strict=False):
            if keeper := self._receiver.bookkeeper:
                keeper.note_try(job.message)
            self._receiver.finish(job.message)
            self._pressure.note(job.message.topic, result, now)
        if jobs[0].arrival.is_at_risk:
            self._upkeep.give_way()
        if "retrying" in results:
            self._upkeep.expect_retries()

    def _stall(self, jobs: Sequence[Job], error: Exception) -> None:
        self._read_only.note_error(error)
        now, waits_s = time.monotonic(), after_transient_errors(self._retry_delay_s)
        first = Stall(error="", since=now, until=now, waits_s=waits_s)
        stall = self._scheduler.stalls.get(jobs[0], first)
        stall.error, stall.until = repr(error), now + next(stall.waits_s)
        self._scheduler.stall(jobs, stall)
        self._drop_revoked()  # it may have gone while it ran

    def _drop_revoked(self) -> None:
        is_unfinished = self._receiver.is_unfinished
        self._scheduler.keep_only(lambda job: is_unfinished(job.message))


def _as_committed(job: Job, result: Result) -> tuple[str, Result]:
    """Take a duplicate for our own commit if the reply to that may have been lost.

    It may also be another instance's, so like a stored event, it can have any time.
    """
    may_be_own = result == "duplicate" and job.was_interrupted
    return str(job.arrival.event_id), "waiting" if may_be_own else result
