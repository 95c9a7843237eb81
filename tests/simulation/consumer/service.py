"""The service: its instances, their handler, and a supervisor that restarts them."""

import threading
from collections import Counter
from functools import partial
from itertools import count
from traceback import format_exception

from tests.simulation.consumer.brokers.base import GROUP, SESSION_S
from tests.simulation.consumer.driver import AsyncPool, Pool
from tests.simulation.consumer.kernel import Process, Signal, kernel
from tests.simulation.consumer.plan import Step, timestamp
from tests.simulation.consumer.runtime import EventLoop
from walferry import Inbox, PermanentError, TransientError, UsageError, hold
from walferry.inbox import ParkedMessage

_ERRORS = {
    "fails": ValueError,
    "permanent": PermanentError,
    "transient": TransientError,
}
_PATIENCE_S = 60


class Instance(Process):
    """A process that calls ``run()`` once.

    Attributes:
        cancel: cancels that call, if it is asynchronous.
        down_s: how long the supervisor waits before it starts the successor.
        is_misnamed: whether ``run()`` must refuse its inbox's name.

    """

    def __init__(self, name, inbox_name):
        super().__init__(name)
        plan = kernel.plan
        since = None if plan.since is None else timestamp(plan.since)
        self.inbox = Inbox(inbox_name, since=since, **plan.inbox)
        self.stop, self.cancel = threading.Event(), None
        self.down_s, self.is_misnamed = 0.5, False


class Service:
    """Instances are named X0, Y0 and so on, and the successor of X0 is X1.

    Attributes:
        inbox_name: that of the next instances.
        instances: the latest of each series.

    """

    def __init__(self, primary, broker, ledger):
        self._primary, self._broker, self._ledger = primary, broker, ledger
        self._events = {event.id: event for event in kernel.plan.events}
        self._calls, self._letters = Counter(), iter("XYZUVWQRST")
        self._changed, self._is_stopped, self._handles_held = Signal(), False, False
        self.inbox_name, self.instances = GROUP, {}

    def add_instance(self, options):
        kernel.spawn(partial(self._supervise, next(self._letters), options))

    def _supervise(self, letter, options):
        for number in count():
            kernel.wait(self._changed, lambda: not self._is_stopped)
            instance = Instance(f"{letter}{number}", self.inbox_name)
            self.instances[letter] = instance
            kernel.spawn(partial(self._run, instance, options), instance)
            self._await_end(instance)
            kernel.sleep(instance.down_s)

    def _await_end(self, instance, *timeout_s):
        return kernel.wait(self._changed, lambda: instance.is_dead, *timeout_s)

    def crash(self, instance):
        self._end(instance, unnoticed_s=SESSION_S)

    def _end(self, instance, unnoticed_s):
        kernel.kill(instance)
        self._primary.end_sessions(instance)
        kernel.spawn(partial(self._broker.evict, instance), after_s=unnoticed_s)
        self._changed.notify()

    def _stop(self, instances):
        for instance in instances:
            instance.stop.set()
        for instance in instances:
            if not self._await_end(instance, _PATIENCE_S):
                kernel.fail("does not stop", instance.name)

    def stop_all(self):
        """Return once even the broker knows that no instance is left."""
        self._is_stopped = True
        self._stop([*self.instances.values()])
        kernel.sleep(SESSION_S)

    def start_all(self):
        self._is_stopped = False
        self._changed.notify()

    def deploy_missing_handler(self):
        """Restart one instance after another, with a handler for the type ``Held``."""
        self._handles_held = True
        for instance in [*self.instances.values()]:
            self._stop([instance])

    def require_refusal(self, inbox_name):
        instance = Instance("misnamed", inbox_name)
        instance.is_misnamed = True
        kernel.spawn(partial(self._run, instance, {}), instance)
        if not self._await_end(instance, _PATIENCE_S):
            kernel.fail("a new name may overtake the old one's stored events")

    def _run(self, instance, options):
        kernel.note("starts as", instance.inbox.name, options)
        try:
            self._call_run(instance, options)
        except Exception as error:  # noqa: BLE001 - it is a violation
            kernel.require_alive()
            kernel.note("".join(format_exception(error)))
            if not (instance.is_misnamed and isinstance(error, UsageError)):
                kernel.fail("run() raises", repr(error))
        kernel.require_alive()
        kernel.note("has stopped")
        self._end(instance, unnoticed_s=0)

    def _call_run(self, instance, options):
        is_async = kernel.plan.is_async
        handle = self._handle_in_task if is_async else self._handle
        handlers = {"Placed": handle, "Ignored": None, "*": hold}
        if self._handles_held:
            handlers["Held"] = handle
        pool = (AsyncPool if is_async else Pool)(self._primary)
        source = self._broker.source()
        work = instance.inbox.run(source, pool, handlers, stop=instance.stop, **options)
        if is_async:
            loop = EventLoop()
            task = loop.create_task(work)
            instance.cancel = partial(loop.call_soon_threadsafe, task.cancel)
            loop.run_task(task)

    async def _handle_in_task(self, connection, message):
        await connection.call(self._handle, connection.blocking, message)

    def _handle(self, connection, message):
        event, is_retry = self._events[message.id], isinstance(message, ParkedMessage)
        trouble = next(iter(event.troubles[self._calls[event.id] :]), None)
        self._calls[event.id] += 1
        kernel.note("handles", event.id, trouble or "")
        call = self._ledger.begin_call(connection, event, is_retry=is_retry)
        try:
            kernel.step(Step.RETRY if is_retry else Step.HANDLER)
            if not trouble and call.began < event.stalls_until:
                raise TransientError("this tenant is down")
            kernel.sleep(event.work_s * kernel.process.chance.uniform(0.5, 1.5))
            if trouble == "kills":
                self.crash(kernel.process)
            if trouble:
                # A dead process gets no further.
                kernel.step(Step.RETRY_FAILURE if is_retry else Step.FAILURE)
                raise _ERRORS[trouble](trouble)
        finally:
            call.ended = kernel.now
