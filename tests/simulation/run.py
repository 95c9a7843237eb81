"""Runs a ``Sender`` with default settings against a scenario's receiver."""

import asyncio
import math
import random
from collections import Counter
from contextlib import suppress
from copy import deepcopy
from itertools import count

from cdc.errors import SinkUnavailable
from cdc.outbox import Event, batch_of
from cdc.sinks import Sender
from cdc.sinks.http.response import error_of
from tests.simulation.clock import run_on_virtual_time
from tests.simulation.scenario import HANGS, UNREACHABLE

NETWORK_S = 0.002
_LIMIT_S = 20_000


class Run(Sender):
    """Plays the receiver and the relay's policy ``skip``, and records what happens."""

    def __init__(self, scenario):
        self.scenario, self.rejection_handler = scenario, self
        self.requests = []  # (time, whether it was refused for load)
        self.arrived, self.rejected = {}, {}  # event number: time
        self.published = {}
        self.unhindered = set()  # the events whose own key has not failed
        self._pending, self._failed_keys = Counter(), set()
        self.fault_ends_at = None
        self.asked_s = 0  # the first second of each Retry-After from the limiter
        self._chance = random.Random(scenario.seed)  # noqa: S311
        self.failing = self._choose_failing()
        self._others = set(range(scenario.events)) - self.failing
        self._now = asyncio.get_running_loop().time

    def _choose_failing(self):
        scenario, numbers = self.scenario, range(self.scenario.events)

        def some(size, among):
            return {
                *(
                    among[:size]
                    if scenario.in_a_row
                    else self._chance.sample(among, size)
                )
            }

        match scenario.fault:
            case "poison":
                return some(12, numbers)
            case "route":
                return {n for n in numbers if self._event(n).topic == "0"}
            case "tenant":
                keys = numbers[: scenario.keys]
                own = some(int(len(keys) * scenario.share), keys)
                return {n for n in numbers if n % scenario.keys in own}
        return set()

    def _event(self, number):
        scenario = self.scenario
        key = number % scenario.keys if number < scenario.events else number
        topic, name = str(key % scenario.topics), b"%d" % key
        return Event(str(number), topic, name, b"", [], 0, name, 1)

    def _is_faulty(self, number, now):
        scenario = self.scenario
        if scenario.fault == "flaky":
            return self._chance.random() < scenario.share
        if scenario.fault not in {"outage", "deploy"}:
            return number in self.failing and (
                scenario.fault == "poison" or self._others
            )
        if len(self.arrived) < scenario.events / 3:
            return False
        self.fault_ends_at = self.fault_ends_at or now + scenario.fault_s
        left = (self.fault_ends_at - now) / scenario.fault_s
        return left > (self._chance.random() if scenario.fault == "deploy" else 0)

    async def send(self, event):
        try:
            await self._respond(event)
        except BaseException:
            self._failed_keys.add(event.key)
            raise
        if event.key not in self._failed_keys:
            self.unhindered.add(int(event.event_id))
        self._pending[event.key] -= 1
        if not self._pending[event.key]:
            self._failed_keys.discard(event.key)

    async def _respond(self, event):
        scenario, number, now = self.scenario, int(event.event_id), self._now()
        work_s = scenario.work_s * self._chance.uniform(0.5, 1.5)
        took_s = scenario.limiter.admit(now, work_s)
        self.requests.append((now, took_s is None or took_s > self.timeout_s))
        status = scenario.fault_status if self._is_faulty(number, now) else 200
        if scenario.noise and self._chance.random() < scenario.noise:
            status = 500
        if status == HANGS:
            await asyncio.Event().wait()
        await asyncio.sleep((took_s or 0) + NETWORK_S * self._chance.uniform(0.5, 1.5))
        if status == UNREACHABLE:
            raise SinkUnavailable
        if took_s is None:
            error = self._error(scenario.status, scenario.limiter.reset_s(now))
            self.asked_s += min(getattr(error, "seconds", 0), 1)
            raise error
        if status != 200:
            raise self._error(status, 15)
        assert number not in self.arrived
        self.arrived[number] = self._now()
        self._others.discard(number)

    def _error(self, status, wait_s):
        kind = self.scenario.retry_after
        wait_s = 3600 if kind == "always" and status not in {429, 503} else wait_s
        return error_of("receiver", status, kind and str(math.ceil(wait_s)), 0)

    def accepts(self, _event, _error=None):
        return True

    def reject(self, event, _reason):
        self.rejected[int(event.event_id)] = self._now()

    def withhold(self, _event):
        return False

    async def flush(self):
        pass

    async def _emit(self, events):
        for event in events:
            self.published[int(event.event_id)] = self._now()
            self._pending[event.key] += 1
        return await self.publish(batch_of(events))

    async def drain(self):
        """Send the scenario's events, and if necessary a new one every five seconds."""
        scenario, events = self.scenario, map(self._event, count())
        planned = [next(events) for _ in range(scenario.events)]
        deliveries = [] if scenario.per_s else [await self._emit(planned)]
        for event in planned if scenario.per_s else ():
            await asyncio.sleep(self._chance.expovariate(scenario.per_s))
            deliveries.append(await self._emit([event]))
        done = asyncio.gather(*deliveries, return_exceptions=True)
        while scenario.needs_traffic and not done.done():
            await asyncio.sleep(5)
            await self._emit([next(events)])
        await done


def simulate(scenario, **settings):
    """Return the finished ``Run``."""

    async def main():
        run = Run(deepcopy(scenario))  # its limiter has state
        vars(run).update(settings)
        with suppress(TimeoutError):
            async with run, asyncio.timeout(_LIMIT_S):
                await run.drain()
        return run

    return run_on_virtual_time(main(), scenario.seed)
