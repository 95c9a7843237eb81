"""A due event is published once and never early, unless its cancellation succeeded."""

import asyncio
import random
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta

import pytest

from tests.relays.delayed import DelayedRelay
from tests.relays.harness import Relay
from tests.relays.process import one_leads
from tests.servers.pgbouncer import pgbouncer
from tests.servers.postgres import connect
from tests.servers.standby_pair import StandbyPair
from tests.waiting import eventually
from walferry import cancel, emit

pytestmark = [pytest.mark.postgres, pytest.mark.faults]

EARLY = "SELECT count(*) FROM outbox WHERE created_at < (payload ->> 'at')::timestamptz"


class Writers:
    """Schedule events, and try to cancel each at about the time when it is due."""

    def __init__(self, dsn):
        self.dsn = dsn
        self.cancelled, self.too_late = [], []
        self.is_over = False

    async def write(self, seed):
        rng = random.Random(seed)  # noqa: S311
        async with await connect(self.dsn) as connection:
            connection.prepare_threshold = None  # for PgBouncer
            while not self.is_over:
                at = datetime.now(UTC) + timedelta(seconds=rng.uniform(0, 0.2))
                async with connection.transaction():
                    ids = [
                        await emit(connection, "order", seed, "Due", {"at": at}, at=at)
                        for _ in range(20)
                    ]
                for event_id in ids:
                    async with connection.transaction():
                        won = await cancel(connection, event_id)
                        await asyncio.sleep(rng.uniform(0, 0.03))
                    (self.cancelled if won else self.too_late).append(str(event_id))

    async def win_and_lose_more(self):
        won, lost = len(self.cancelled) + 50, len(self.too_late) + 50
        await eventually(
            lambda: len(self.cancelled) > won and len(self.too_late) > lost, 90
        )


@pytest.mark.slow
@pytest.mark.kafka
@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_cancellations_race_two_relays_that_are_killed(
    source_of, kafka, topics, topic, kind
):
    """The writers, and a polling relay, connect through PgBouncer."""
    source = await source_of()
    await topics.create(topic)
    async with pgbouncer(source.dsn) as pooled, AsyncExitStack() as stack:
        settings = {
            "CDC_SOURCE": kind,
            "CDC_POSTGRES__DSN": pooled if kind == "polling" else source.dsn,
            "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
            "CDC_OUTBOX__TOPIC": topic,
            "CDC_OUTBOX__DELAYED": "true",
        }
        shop, writers = Relay(source=source, overrides=settings), Writers(pooled)
        await shop.succeeds("init")
        relays = [await stack.enter_async_context(shop.process()) for _ in range(2)]
        async with asyncio.TaskGroup() as group:
            for seed in range(4):
                group.create_task(writers.write(seed))
            for _ in range(3):
                await writers.win_and_lose_more()
                leader = await one_leads(*relays)
                await leader.kill()
                relays.remove(leader)
                relays.append(await stack.enter_async_context(shop.process()))
            await writers.win_and_lose_more()
            writers.is_over = True
        records = await topics.read(topic, len(writers.too_late), 60)

    published = [dict(record.headers)["id"].decode() for record in records]
    assert sorted(published) == sorted(writers.too_late)
    assert await source.value("SELECT count(*) FROM outbox") == len(published)
    assert await source.value(EARLY) == 0


async def test_lost_slot_loses_and_repeats_nothing(source_of, tmp_path):
    shop = DelayedRelay(source=await source_of(), path=tmp_path / "e")
    await shop.succeeds("init")
    await shop.source.execute("TRUNCATE outbox")  # spares recovery a wait
    ids = await shop.schedule(5000)
    async with shop.process():
        await shop.has(ids[0])
    await shop.source.drop_slot()
    ids += await shop.schedule(100)

    await shop.succeeds("recover", "--yes")
    async with shop.process():
        await shop.has(*ids)

    assert shop.ids() == ids


@pytest.mark.slow
async def test_running_relay_moves_events_on_the_promoted_standby(
    private_postgres, tmp_path
):
    async with StandbyPair(private_postgres(), tmp_path / "e", "pgoutput") as pair:
        shop = DelayedRelay(source=pair.source, path=pair.shop.path)
        await shop.succeeds("init")
        async with shop.process() as relay:
            await relay.streaming()
            await pair.follow()
            before = await shop.schedule(50)
            await shop.has(*before)
            cancelled, *after = await shop.schedule(50, after_s=3600)
            assert await cancel(await pair.source.open(), cancelled, autocommit=True)
            await pair.caught_up()

            await pair.fail_over()
            await pair.source.execute("UPDATE outbox_delayed SET due_at = now()")
            await shop.has(*after, deadline_s=60)

    assert shop.ids() == before + after
