"""The clocks, threads and event loops that the product gets instead of Python's."""

import asyncio
import importlib
import pkgutil
import secrets
import time
from collections import deque
from contextlib import suppress
from functools import cache, partial
from math import inf
from queue import Empty
from types import SimpleNamespace

import walferry.inbox
from tests.simulation.consumer.kernel import Signal, kernel
from tests.simulation.consumer.plan import EPOCH
from walferry.inbox.loop import signals, workers

# No model stands for their clients, which are slow to import.
_UNUSED = ("walferry.inbox.brokers.pubsub", "walferry.inbox.brokers.queues.with_")


class Thread:
    def __init__(self, target, **_options):
        self._target, self._ended, self._has_ended = target, Signal(), False

    def start(self):
        kernel.spawn(self._run, kernel.process)

    def _run(self):
        self._target()
        self._has_ended = True
        self._ended.notify()

    def join(self, timeout_s):
        kernel.wait(self._ended, lambda: self._has_ended, timeout_s)


class SimpleQueue[T]:
    def __init__(self):
        self._items, self._grown = deque(), Signal()

    def put(self, item):
        kernel.require_alive()
        self._items.append(item)
        self._grown.notify()

    def get(self, timeout=inf):
        kernel.require_alive()
        if not kernel.wait(self._grown, lambda: self._items, timeout):
            raise Empty
        return self._items.popleft()


class EventLoop(asyncio.BaseEventLoop):
    """Runs in a task, and gives way to the others where a real one calls select()."""

    def __init__(self):
        super().__init__()
        self._selector, self._woken = self, Signal()
        self.set_exception_handler(lambda *_: None)

    def run_task(self, task):
        """Return once the task has ended or was cancelled, and the others have too."""
        try:
            with suppress(asyncio.CancelledError):
                self.run_until_complete(task)
        finally:
            while others := asyncio.all_tasks(self):
                for other in others:
                    other.cancel()
                self.call_soon(self.stop)
                self.run_forever()
            self.close()

    def time(self):
        return kernel.read_clock()

    def select(self, timeout_s):
        if timeout_s == 0:
            return
        asyncio._set_running_loop(None)  # all loops share one real thread
        try:
            kernel.wait(self._woken, lambda: self._ready, timeout_s or inf)
        finally:
            asyncio._set_running_loop(self)

    def _process_events(self, _events):
        pass

    def _write_to_self(self):
        self._woken.notify()

    def _asyncgen_finalizer_hook(self, _generator):
        """Leave it unfinished: the seed does not decide when garbage is collected."""


def in_thread(work, *arguments):
    """Return a future for a call that blocks, as the models' methods do."""
    kernel.require_alive()
    loop = asyncio.get_running_loop()
    future = loop.create_future()

    def run():
        try:
            finish = partial(future.set_result, work(*arguments))
        except Exception as error:  # noqa: BLE001 - the future raises it
            finish = partial(future.set_exception, error)
        loop.call_soon_threadsafe(lambda: future.cancelled() or finish())

    kernel.spawn(run, kernel.process)
    return future


def _token_hex(size):
    return kernel.process.chance.randbytes(size).hex()


@cache
def product_modules():
    found = pkgutil.walk_packages(walferry.inbox.__path__, "walferry.inbox.")
    names = [one.name for one in found if not one.name.startswith(_UNUSED)]
    return [importlib.import_module(name) for name in names]


def install():
    """Replace what the product's modules have imported, for the rest of the process."""
    clock = SimpleNamespace(
        monotonic=kernel.read_clock,
        perf_counter=kernel.read_clock,
        time=lambda: EPOCH + kernel.now,
        sleep=kernel.sleep,
    )
    replacements = {
        id(time): clock,
        id(time.monotonic): kernel.read_clock,
        id(secrets.token_hex): _token_hex,
    }
    for module in product_modules():
        for name, value in vars(module).copy().items():
            if id(value) in replacements:
                setattr(module, name, replacements[id(value)])
    workers.SimpleQueue, workers.threading = SimpleQueue, SimpleNamespace(Thread=Thread)
    signals._DEFAULTS.clear()  # so that Ctrl-C ends the simulation, not its instances
