"""Parked events survive a killed relay, and never overtake their predecessors."""

import asyncio
from collections import defaultdict
from contextlib import AsyncExitStack
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.faults.killing import chances, kill_relays
from tests.faults.load import Load, outcome
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
lazy from tests.faults.stage import Stage
lazy from tests.relays.process import RelayProcess
lazy from tests.servers.postgres import Source

pytestmark = [pytest.mark.faults, pytest.mark.postgres, pytest.mark.kafka]

SEED = 4711
LIMIT_BYTES = 10_000
EVERY = 199


class LargeNowAndThen(Load):
    """Some events are too large for their topic."""

    def _payload(self, number: int) -> str:
        return f"{number:>{LIMIT_BYTES * 2}}" if number % EVERY == 1 else f"{number}"


async def whole_so_far(stage: Stage, load: Load) -> int:
    """Assert that each key's delivered events have no gap, and count them."""
    committed: defaultdict[str, list[int]] = defaultdict(list)
    for key, number in load.committed.values():
        committed[key].append(number)
    arrived: defaultdict[str, dict[int, None]] = defaultdict(dict)
    for record in await stage.topics.read_to_end(stage.topic, 60.0):
        arrived[record.key.decode()][int(record.value)] = None
    for key, numbers in arrived.items():
        assert list(numbers) == sorted(committed[key])[: len(numbers)], key
    return sum(map(len, arrived.values()))


async def killed(stage: Stage, rounds: int) -> None:
    """Kill relays while they park events, and while they retry them."""
    chance = chances(SEED)
    await stage.source.execute("ALTER TABLE outbox ALTER payload TYPE json")
    stage.overrides["CDC_ON_REFUSED"] = "park"
    load = LargeNowAndThen(stage.source.dsn)
    async with AsyncExitStack() as relays:

        async def start() -> RelayProcess:
            return await relays.enter_async_context(stage.process())

        for number in range(rounds):
            await stage.topics.configure(stage.topic, max_message_bytes=LIMIT_BYTES)
            async with load.running():
                await kill_relays(
                    [start], load, chance, events=range(300, 901), rounds=2
                )
            relay = await start()
            await relay.streaming()
            await stage.caught_up(60.0)
            if not number:
                assert await whole_so_far(stage, load) < len(load.committed)

            await stage.topics.configure(stage.topic, max_message_bytes=1_000_000)
            async with load.running():
                asking = asyncio.create_task(stage.succeeds("parked", "retry", "--all"))
                await asyncio.sleep(chance.uniform(0.3, 1.8))  # any moment will do
                await relay.kill()
                relay = await start()
                await asking
            await relay.kill()

        relay = await start()
        await relay.streaming()
        await stage.caught_up(60.0)
        # For a few seconds after a rejection, large events are parked without an
        # attempt.
        await stage.succeeds("parked", "retry", "--all")
        await relay.shows("walferry_parked_events", 0)
        found = await outcome(load, stage.topics, stage.topic)
        assert await relay.stop() == 0
    assert found.repeats == 0


async def test_parked_events_survive_a_killed_relay_in_their_order(
    shared_stage: Stage,
) -> None:
    await killed(shared_stage, rounds=2)


class SpacedNowAndThen(Load):
    """Some payloads yield an illegal topic name."""

    def _payload(self, number: int) -> str:
        return f"{number:>9}" if number % EVERY == 1 else f"{number}"


async def test_rows_parked_in_a_file_survive_a_killed_relay_in_order(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> None:
    """They are mapped with the settings of the relay that retries them."""
    source = await source_of()
    await source.create_outbox()
    await source.execute("ALTER TABLE outbox ALTER payload TYPE json")
    shop = FileRelay(source=source, path=tmp_path / "events")
    load = SpacedNowAndThen(source.dsn)
    chance = chances(SEED)
    async with load.running():
        for topic in ("{payload}", "{payload}", "events", "events"):
            async with shop.process(
                CDC_ON_REFUSED="park", CDC_OUTBOX__TOPIC=topic
            ) as relay:
                await relay.streaming()
                await load.grown_by(chance.randint(300, 900))
                if topic == "events":
                    request = "parked", "retry", "--all", "--wait", "0.1s"
                    await shop.succeeds(*request, CDC_ON_REFUSED="park")
                else:
                    await eventually(lambda: relay.metric("walferry_parked_events"))
                await relay.kill()

    async with shop.process(CDC_OUTBOX__TOPIC="events") as relay:
        await relay.streaming()
        await shop.has(*load.committed, deadline_s=60.0)
        assert await relay.stop() == 0
    arrived = dict.fromkeys(shop.ids())
    numbers: defaultdict[str, list[int]] = defaultdict(list)
    for event_id in arrived:
        key, number = load.committed[event_id]
        numbers[key].append(number)
    assert all(found == sorted(found) for found in numbers.values())


@pytest.mark.slow
@pytest.mark.timeout(1200)
async def test_parked_events_survive_many_killed_relays(shared_stage: Stage) -> None:
    await killed(shared_stage, rounds=20)
