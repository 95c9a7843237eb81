"""What the receivers for one queue share: receipts, and waiting out errors.

After an error, the messages that have arrived are still processed. A loop that is held
up altogether asks for no more, so an outage does not use up their deliveries, which a
broker may limit.
"""

import asyncio
import logging
import random
import time
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import Any, Final

from walferry.inbox.brokers.receiver import Receiver, finish_closing
from walferry.inbox.status import SourceStatus, State
lazy from walferry.inbox.message import Message

Deliveries = list[tuple["Message", Any]]
"""Messages in order, each with what acknowledges it."""

REQUEST_TIMEOUT_S: Final = 15.0
CLOSE_TIMEOUT_S: Final = 5.0
_ACKNOWLEDGE_EVERY_S: Final = 1.0
_RETRY_S: Final = 1.0
_log: Final = logging.getLogger("walferry.inbox")


class QueueReceiver(Receiver):
    """A subclass has the broker's requests, and lets their errors through.

    Args:
        name: the queue's name, for the log.
        errors: what the client raises for a request that failed.
        is_async: whether the loop runs in an event loop.

    A subclass sets ``_standing_by`` to the reason while it leaves the queue to another
    consumer.

    """

    mixes_topics = True

    def __init__(
        self, name: str, errors: tuple[type[Exception], ...], *, is_async: bool
    ) -> None:
        super().__init__(name)
        self._name = name
        self._errors: tuple[type[Exception], ...] = (*errors, OSError)
        self._is_async = is_async
        self._receipts: dict[int, Any] = {}  # of the unfinished messages, in order
        self._finished: list[Any] = []
        self._acknowledge_at = self._retry_at = -inf
        self._error: str | None = None
        self._standing_by: str | None = None
        self._has_answered = False

    @property
    def error(self) -> str | None:
        return self._error

    def status(self) -> list[SourceStatus]:
        error, standing_by = self._error, self._standing_by
        if error or not self._has_answered:
            return [SourceStatus(self._name, "waiting", error or "connecting")]
        state: State = "standing_by" if standing_by else "consuming"
        return [SourceStatus(self._name, state, standing_by)]

    def source_of(self, topic: str) -> str:  # noqa: ARG002 - they share the queue
        return self._name

    def topics(self) -> set[str]:
        return set()

    async def receive(self, limit: int, timeout_s: float) -> None:
        async def request() -> None:
            await self._acknowledge_finished()
            if self._receipts:
                await self._keep_alive([*self._receipts.values()])
            for message, receipt in await self._receive(limit, timeout_s):
                self._add(message)
                self._receipts[id(message)] = receipt
            self._has_answered = True

        if self._paused:
            await self.keep_alive(timeout_s)
        elif time.monotonic() < self._retry_at:
            await self._sleep(timeout_s)
        elif await self._try(request) and self._error:
            _log.warning("reading from %r again", self._name)
            self._error = None

    async def keep_alive(self, wait_s: float) -> None:
        async def request() -> None:
            if wait_s or time.monotonic() >= self._acknowledge_at:
                await self._acknowledge_finished()
            await self._keep_alive([*self._receipts.values()])

        if time.monotonic() >= self._retry_at:
            await self._try(request)
        await self._sleep(wait_s)

    def _note_finished(self, message: Message) -> None:
        self._finished.append(self._receipts.pop(id(message)))

    async def acknowledge(self) -> None:
        await self._try(self._acknowledge_finished)

    async def close(self) -> None:
        closing = self._try(lambda: self._close([*self._receipts.values()]))
        await (finish_closing(closing) if self._is_async else closing)

    async def let_go(self) -> None:
        # Holding on would not work: RabbitMQ takes a message back after 30 minutes, and
        # SQS after 12 hours.
        await self.acknowledge()
        await self.close()
        self._revoke([*self._unfinished.values()])
        self._receipts = {}

    async def _acknowledge_finished(self) -> None:
        if self._finished:
            await self._acknowledge(self._finished)
            self._finished = []
        self._acknowledge_at = time.monotonic() + _ACKNOWLEDGE_EVERY_S

    async def _try(self, request: Callable[[], Awaitable[None]]) -> bool:
        try:
            if self._is_async:
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    await request()
            else:  # only the client's own time limits can end a blocking call
                await request()
        except self._errors as error:
            # redis-py's repr() omits the message, and pika's str() can be empty.
            cause = f"{type(error).__name__}: {error}" if str(error) else repr(error)
            problem = f"cannot read from {self._name!r}: {cause}"
            if problem != self._error:
                _log.warning("%s; trying again", problem)
            self._error = problem
            self._retry_later()
            await self._reset()
            return False
        return True

    def _retry_later(self) -> None:
        # Jitter keeps the instances from connecting at the same moment.
        self._retry_at = time.monotonic() + _RETRY_S * random.uniform(0.5, 1.5)  # noqa: S311

    async def _sleep(self, seconds: float) -> None:
        if self._is_async:
            await asyncio.sleep(seconds)
        elif seconds:
            time.sleep(seconds)  # noqa: ASYNC251 - runs without an event loop

    @abstractmethod
    async def _receive(self, limit: int, timeout_s: float) -> Deliveries:
        """Return the next messages; the finished ones have been acknowledged."""

    @abstractmethod
    async def _acknowledge(self, receipts: Sequence[Any]) -> None:
        """Acknowledge messages. After an error, they are passed again."""

    async def _keep_alive(self, receipts: Sequence[Any]) -> None:
        """Keep the unfinished messages. This is called several times per second."""

    async def _reset(self) -> None:
        """Forget the state that an error may have outdated; raise nothing."""

    async def _close(self, receipts: Sequence[Any]) -> None:
        """Give the unfinished messages back, in order."""
