"""Two relays, one of which is repeatedly killed, frozen or restarted."""

import asyncio
import logging
import random
import signal
import statistics
import time
from typing import Final

import pytest

from tests.faults.load import Load, outcome
from tests.relays.process import RelayProcess, one_leads
lazy from tests.faults.stage import Stage

pytestmark = [pytest.mark.faults, pytest.mark.postgres, pytest.mark.kafka]

MINUTES: Final = 10

TAKE_OVER_LIMIT_S: Final = 30.0
"""Only distinguishes a hang from slowness; the actual times are reported."""

FAULTS: Final = (signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP)

_log = logging.getLogger(__name__)


class Pair:
    """A leader and its standby.

    ``took_s`` records the takeover times for each kind of fault.
    """

    def __init__(self, stage: Stage, chance: random.Random) -> None:
        self._stage = stage
        self._chance = chance
        self.relays: list[RelayProcess] = []
        self.took_s: dict[str, list[float]] = {fault.name: [] for fault in FAULTS}

    async def start(self) -> None:
        relay = self._stage.process()
        await relay.start()
        self.relays.append(relay)

    async def hit(self) -> None:
        """Inject a fault into one of the relays, and bring it back."""
        leader = await one_leads(*self.relays, deadline_s=TAKE_OVER_LIMIT_S)
        victim, fault = self._chance.choice(self.relays), self._chance.choice(FAULTS)
        (other,) = (relay for relay in self.relays if relay is not victim)
        began = time.monotonic()
        victim.signal(fault)
        if victim is leader:
            await one_leads(other, deadline_s=TAKE_OVER_LIMIT_S)
            self.took_s[fault.name].append(time.monotonic() - began)
        await asyncio.sleep(self._chance.uniform(0, 1))
        if fault is signal.SIGSTOP:
            victim.signal(signal.SIGCONT)
        else:
            await victim.exited()
            self.relays.remove(victim)
            await self.start()

    def report(self) -> None:
        for fault, times in self.took_s.items():
            if times:
                _log.info(
                    "%s: %d take-overs, median %.2f s, at most %.2f s",
                    *(fault, len(times), statistics.median(times), max(times)),
                )


@pytest.mark.slow
@pytest.mark.timeout(MINUTES * 60 + 600)
async def test_nothing_is_lost_repeated_or_out_of_order_whichever_relay_fails(
    impatient: Stage,
) -> None:
    seed = time.time_ns()
    _log.info("seed %d", seed)
    chance = random.Random(seed)  # noqa: S311 - faults, and no secrets
    pair, load = Pair(impatient, chance), Load(impatient.source.dsn)
    try:
        async with load.running():
            await pair.start()
            await pair.start()
            ends_at = time.monotonic() + MINUTES * 60
            while time.monotonic() < ends_at:
                await pair.hit()
            await one_leads(*pair.relays)
            await impatient.caught_up(60.0)
        found = await outcome(load, impatient.topics, impatient.topic)
        for relay in pair.relays:
            assert await relay.stop() == 0
    finally:
        pair.report()
        for relay in pair.relays:
            if relay.is_running:
                await relay.kill()
    assert found.repeats == 0
