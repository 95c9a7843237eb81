"""Runs tasks one at a time on a virtual clock, in an order that the seed decides.

A task is a greenlet, so the product's blocking code runs unchanged. It gives way only
in ``sleep()``, ``wait()`` and ``step()``; the code between those takes no time.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from math import inf
from random import Random

from greenlet import getcurrent, greenlet

from tests.simulation.consumer.plan import Step

_PREPARATION_S = 60.0
_LATE_S = (0.03, 0.1, 0.3, 1, 3)
_MAX_CLOCK_READS = 200_000


class Killed(BaseException):
    """Ends each task of a dead process, whose cleanup can no longer reach anything."""


class Process:
    """Tasks that freeze, lose their network and die together.

    Attributes:
        chance: its own, so that its draws change no other process's.

    """

    def __init__(self, name):
        self.name = name
        self.chance = Random(f"{kernel.plan.seed} {name}")  # noqa: S311
        self.task_numbers = count()
        self.is_dead = False
        self.frozen_until = self.no_database_until = self.no_broker_until = -inf


class Task(greenlet):
    """``turn`` counts how often it has run, which voids the alarms of earlier turns."""

    process: Process
    name: str
    turn = 0


class Signal:
    """Tells the tasks in ``wait()`` that their condition may have changed."""

    def __init__(self):
        self.waiting = {}  # task: turn

    def notify(self):
        for task, turn in self.waiting.items():
            kernel.wake(task, turn, kernel.now)
        self.waiting.clear()


@dataclass(eq=False)
class _Trap:
    step: Step
    lag_s: float
    victim: Process | None = None
    sprung: Signal = field(default_factory=Signal)


class Kernel:
    """Plays one history at a time.

    Attributes:
        world: the process of all that is no instance, such as brokers and faults.
        process: that of the running task.
        trace: what was noted, each with its time and task.
        violation: the first broken rule, followed by its details.

    """

    def run(self, plan, main):
        """Call ``main`` a minute before time 0; return with it, or at a violation."""
        self.plan, self.late_share = plan, plan.late_share
        self.now, self.trace, self.violation = -_PREPARATION_S, [], None
        self._alarms, self._order, self._traps, self._tasks = [], count(), [], []
        self._scheduler, self._clock_reads = getcurrent(), 0
        self.world = self.process = Process("world")
        main_task = self.spawn(main)
        try:
            while not (main_task.dead or self.violation):
                self._run_next()
        finally:
            # The garbage collector would run their cleanup during a later history.
            while self._tasks:
                task = self._tasks[0]
                self.process, task.process.is_dead = task.process, True
                task.switch()

    def _run_next(self):
        at, _, task, turn = heappop(self._alarms)
        if task.dead or turn != task.turn:
            return
        self.now, process = max(self.now, at), task.process
        if process.frozen_until > self.now and not process.is_dead:
            self.wake(task, turn, process.frozen_until)
            return
        task.turn, self.process, self._clock_reads = turn + 1, process, 0
        task.switch()

    def wake(self, task, turn, at):
        heappush(self._alarms, (at, next(self._order), task, turn))

    def spawn(self, work, process=None, *, after_s=0):
        """Start a task, by default in the world; return it."""

        def run():
            try:
                with suppress(Killed):
                    self.require_alive()
                    work()
            finally:
                self._tasks.remove(task)

        task = Task(run, self._scheduler)
        task.process = process = process or self.world
        task.name = f"{process.name}.{next(process.task_numbers)}"
        self._tasks.append(task)
        self.wake(task, task.turn, self.now + after_s)
        return task

    def kill(self, process):
        process.is_dead = True
        for task in self._tasks:
            if task.process is process:
                self.wake(task, task.turn, self.now)

    def require_alive(self):
        if self.process.is_dead:
            raise Killed

    def read_clock(self):
        """Each reading takes time, or a wait for a rounding error would never end."""
        self.now += 1e-6
        self._clock_reads += 1
        if self._clock_reads > _MAX_CLOCK_READS:
            self.fail("spins without waiting")
            raise Killed
        return self.now

    def sleep(self, seconds):
        self.require_alive()
        if seconds < inf:
            task = getcurrent()
            self.wake(task, task.turn, self.now + max(seconds, 0))
        self._scheduler.switch()
        self.require_alive()

    def sleep_until(self, at):
        self.sleep(at - self.now)

    def wait(self, signal, condition, timeout_s=inf):
        """Return whether the condition has come true in time."""
        task, until = getcurrent(), self.now + timeout_s
        while not condition():
            if self.now >= until:
                return False
            signal.waiting[task] = task.turn
            self.sleep(until - self.now + 1e-9)
        return True

    def step(self, step):
        """Take a random time, as for a message on its way. A fault may strike now."""
        self.require_alive()
        chance = self.process.chance
        seconds = chance.expovariate(1 / self.plan.latency_s)
        if chance.random() < self.late_share:
            seconds += chance.choice(_LATE_S) * chance.random()
            self.note("is late:", step, round(seconds, 2))
        for trap in self._traps:
            if trap.step is step and not trap.victim and self.process is not self.world:
                trap.victim, seconds = self.process, seconds + trap.lag_s
                trap.sprung.notify()
        self.sleep(seconds)

    def catch(self, step, lag_s, timeout_s):
        """Return the next instance that takes such a step, while it does; or None."""
        self._traps.append(trap := _Trap(step, lag_s))
        self.wait(trap.sprung, lambda: trap.victim, timeout_s)
        self._traps.remove(trap)
        return trap.victim

    def note(self, *words):
        """Add a line to the trace."""
        self.trace.append((self.now, getattr(getcurrent(), "name", ""), words))

    def fail(self, rule, *details):
        """End the history. The product could catch an exception."""
        self.note("VIOLATION:", rule, *details)
        self.violation = self.violation or (rule, *details)


kernel = Kernel()
