"""An event loop in a thread, for an asynchronous client under a blocking caller."""

import asyncio
import threading
from collections.abc import Coroutine
from typing import Any

from walferry.inbox.brokers.queues.receiver import CLOSE_TIMEOUT_S


class Background:
    """The thread runs until :meth:`close`."""

    def __init__(self, name: str) -> None:
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._loop = self._runner.get_loop()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Block until the work is done. It must have its own time limit."""
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        finally:
            future.cancel()  # after a KeyboardInterrupt

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(CLOSE_TIMEOUT_S)  # a name lookup cannot be cancelled

    def _run(self) -> None:
        with self._runner:
            self._loop.run_forever()
