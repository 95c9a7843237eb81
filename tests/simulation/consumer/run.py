"""Runs the loop through a scenario, and records what happens."""

import asyncio
import random
import time
from dataclasses import fields

from psycopg_pool import AsyncConnectionPool

from tests.simulation.clock import run_on_virtual_time
from tests.simulation.consumer.broker import TOPIC, Broker
from tests.simulation.consumer.database import Database, FakeContinuity, FakeProcessor
from walferry import Inbox, Message, TransientError
from walferry.inbox.loop.loop import Loop, Options

STALLED = "new-0"
_LIMIT_S = 3000


def _message(name, key):
    headers = (("id", name.encode()),)
    return Message(topic=TOPIC, key=key.encode(), ordered_by=key, headers=headers)


class Run:
    """The producer, the handler and the faults.

    Attributes:
        sent: the messages that went to the broker, in order.
        samples: for each second, the time, the loop's state and the broker's backlog.

    """

    def __init__(self, scenario):
        self.scenario, self.sent, self.samples = scenario, [], []
        self.broker, self.database = Broker(), Database(self._handle)
        self._chance = random.Random(scenario.seed)  # noqa: S311
        self._failed = set()
        for number in range(scenario.parked):
            message = _message(f"parked-{number}", f"old-{number // 4}")
            self.database.store(message, attempts=5, is_retrying=False)

    async def _handle(self, name):
        scenario, chance = self.scenario, self._chance
        is_parked = name.startswith("parked")
        if name == STALLED and scenario.is_stall_stored and name not in self._failed:
            self._failed.add(name)
            return False
        if name == STALLED and time.monotonic() < scenario.stall_s:
            raise TransientError("this tenant is down")
        usual_s = scenario.retry_s if is_parked else scenario.work_s
        await asyncio.sleep(usual_s * chance.uniform(0.5, 1.5))
        if is_parked or name in self._failed or chance.random() >= scenario.failing:
            return True
        self._failed.add(name)
        return False

    async def _produce(self):
        scenario = self.scenario
        for number in range(scenario.events):
            key = str(self._chance.randrange(scenario.keys))
            self.sent.append(_message(f"new-{number}", key))
            self.broker.send(self.sent[-1])
            if scenario.per_s:
                await asyncio.sleep(self._chance.expovariate(scenario.per_s))

    async def _interrupt_database(self):
        await asyncio.sleep(5)
        self.database.is_down = bool(self.scenario.outage_s)
        await asyncio.sleep(self.scenario.outage_s)
        self.database.is_down = False

    async def _pause(self):
        scenario = self.scenario
        if scenario.pause_at:
            await asyncio.sleep(scenario.pause_at)
        self.database.paused_until = scenario.pause_at + scenario.pause_s

    async def _rebalance(self):
        for _ in range(self.scenario.rebalances):
            await asyncio.sleep(self._chance.uniform(0, 5))
            self.broker.rebalance()

    def _loop(self, stop):
        pool = AsyncConnectionPool(open=False)  # it only selects tasks over threads
        real = Inbox("billing")._processor(pool, lambda _db, _event: None)
        parts = {part.name: getattr(real, part.name) for part in fields(real)}
        processor = FakeProcessor(**parts, fake=self.database)
        options = Options(1, self.scenario.concurrency, None, None, stop)
        continuity = FakeContinuity(processor, None)
        return Loop(self.broker, processor, self.database, continuity, options)

    def is_complete(self):
        scenario = self.scenario
        is_applied = len(self.database.applied) == scenario.events + scenario.parked
        return is_applied and len(self.broker.acknowledged) == scenario.events

    async def drain(self):
        loop = self._loop(stop := asyncio.Event())
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._pause())
            for work in self._produce, self._interrupt_database, self._rebalance:
                tasks.create_task(work())
            tasks.create_task(loop.run())
            limit_s = _LIMIT_S + self.scenario.pause_s
            while not self.is_complete() and time.monotonic() < limit_s:
                await asyncio.sleep(1)
                [source] = loop.status()
                backlog = len(self.broker.backlog)
                self.samples.append((time.monotonic(), source.state, backlog))
            stop.set()


def simulate(scenario):
    """Return the finished ``Run``."""

    async def main():
        await (run := Run(scenario)).drain()
        return run

    return run_on_virtual_time(main(), scenario.seed)
