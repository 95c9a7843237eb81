"""Runs the loop's transactions: in its own thread, in other threads, or in tasks.

Work returns a *report*: a function that changes the loop's state, and is called in the
loop's thread. Only ``Server.require()`` changes that state at once, so that no further
handler starts after another server has answered.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from typing import Any, Final

from walferry.inbox.loop import contexts
from walferry.inbox.loop.pools import ThreadConnections
from walferry.transactions import complete, is_async

type Report = Callable[[], None]
type Work = Coroutine[Any, Any, Report]

_NAME: Final = "walferry inbox worker"
_CLOSE_TIMEOUT_S: Final = 5.0


class Workers:
    """Does the work at once, in the caller's thread. Subclasses do it beside it.

    Attributes:
        running: when each piece of work started that has not yet reported.

    """

    def __init__(self) -> None:
        self.running: dict[Any, float] = {}

    @property
    def busy_since(self) -> float:
        """When the oldest running work started; any thread may ask."""
        return min(self.running.copy().values(), default=inf)

    async def start(self, work: Work) -> None:
        (await work)()

    async def collect(self, wait_s: float) -> None:
        """Call the reports, waiting only for the first. Raise what work has raised."""

    async def close(self) -> None:
        """Release the workers, and cancel their work if that is possible."""


class Tasks(Workers):
    """Gives each piece of work a task."""

    async def start(self, work: Work) -> None:
        self.running[asyncio.create_task(work, name=_NAME)] = time.monotonic()

    async def collect(self, wait_s: float) -> None:
        if wait_s > 0 and self.running:
            first = asyncio.FIRST_COMPLETED
            await asyncio.wait(self.running, timeout=wait_s, return_when=first)
        elif wait_s > 0:
            await asyncio.sleep(wait_s)
        for task in [task for task in self.running if task.done()]:
            del self.running[task]
            task.result()()

    async def close(self) -> None:
        # Repeated, because a handler may swallow a cancellation.
        while unfinished := [task for task in self.running if task.cancel()]:
            await asyncio.wait(unfinished, timeout=_CLOSE_TIMEOUT_S)
        while self.running:
            with suppress(Exception, asyncio.CancelledError):  # the loop has its own
                await self.collect(0)


class Threads(Workers):
    """Starts a thread whenever all are busy, and keeps it, with its connection."""

    def __init__(self, database: Any) -> None:
        super().__init__()
        self._database = database
        self._connections = ThreadConnections(database)
        self._new_context = contexts.from_caller()
        self._threads: list[threading.Thread] = []
        self._to_do = SimpleQueue[Work | None]()
        self._done = SimpleQueue[tuple[Work, Report]]()

    async def start(self, work: Work) -> None:
        self.running[work] = time.monotonic()
        self._to_do.put(work)
        if len(self.running) > len(self._threads):
            # A daemon, so that a second Ctrl-C ends the process while a handler hangs.
            thread = threading.Thread(target=self._serve, name=_NAME, daemon=True)
            thread.start()
            self._threads.append(thread)

    async def collect(self, wait_s: float) -> None:
        while self.running or wait_s > 0:
            try:
                work, report = self._done.get(timeout=max(wait_s, 0))
            except Empty:
                return
            del self.running[work]
            report()
            wait_s = 0

    async def close(self) -> None:
        for _ in self._threads:
            self._to_do.put(None)
        for thread in [] if self.running else self._threads:
            thread.join(_CLOSE_TIMEOUT_S)

    def _serve(self) -> None:
        context = None
        for work in iter(self._to_do.get, None):
            try:
                context = context or self._new_context()
                with self._connections.lent():
                    report = context.run(partial(complete, self._database, work))
            except BaseException as error:  # noqa: BLE001 - the loop raises it
                report = partial(_raise, error)
            self._done.put((work, report))
        self._connections.close()
        if context:
            context.close()


def _raise(error: BaseException) -> None:
    raise error


def workers_for(database: Any, concurrency: int) -> Workers:
    if concurrency == 1:
        return Workers()
    return Tasks() if is_async(database) else Threads(database)
