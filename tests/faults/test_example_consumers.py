"""Each event takes effect once, although relay, broker and consumer are killed."""

import asyncio
import random
import secrets
from typing import Any
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.process import RelayProcess
from tests.services.example_consumers import (
    WITH_KAFKA,
    WITH_RABBITMQ,
    Example,
    invoices,
    open_shop,
    place,
)
from tests.waiting import eventually
from walferry import Inbox
lazy from cdc.local import LocalKafka, LocalRabbitmq
lazy from tests.servers.postgres import Source

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.faults,
    pytest.mark.slow,
    pytest.mark.timeout(3600),
]

ORDERS = 10_000
EACH = 100
KILLS = ["relay", "broker", "consumer"] * 3
PROGRESS_S = 300.0
"""A killed consumer keeps its partitions for up to 45 s."""


@pytest.fixture
async def shop(source_of: Callable[..., Awaitable[Source]]) -> Source:
    """The database that the emitting and the consuming service share."""
    source = await source_of()
    await source.execute(Inbox.create_table())
    return source


@pytest.mark.kafka
@pytest.mark.parametrize("name", WITH_KAFKA)
async def test_an_example_with_kafka_bills_each_order_once(
    shop: Source,
    name: str,
    private_kafka: Callable[..., LocalKafka],
    topic: str,
    tmp_path: Path,
) -> None:
    broker = await asyncio.to_thread(private_kafka)
    servers = broker.bootstrap_servers
    relay = await open_shop(
        shop,
        CDC_KAFKA__BOOTSTRAP_SERVERS=servers,
        CDC_KAFKA__CREATE_TOPICS="true",
        CDC_OUTBOX__TOPIC=topic,
    )

    await kill_at_random(
        shop, relay, broker, Example(name, topic, tmp_path, shop, KAFKA=servers)
    )


@pytest.mark.rabbitmq
@pytest.mark.parametrize("name", WITH_RABBITMQ)
async def test_an_example_with_rabbitmq_bills_each_order_once(
    shop: Source,
    name: str,
    private_rabbitmq: Callable[..., LocalRabbitmq],
    topic: str,
    tmp_path: Path,
) -> None:
    broker = await asyncio.to_thread(private_rabbitmq)
    relay = await open_shop(
        shop,
        "--queue",
        topic,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=broker.url,
        CDC_RABBITMQ__EXCHANGE=topic,
    )

    await kill_at_random(
        shop, relay, broker, Example(name, topic, tmp_path, shop, RABBITMQ=broker.url)
    )


async def kill_at_random(
    shop: Source, settings: dict[str, str], broker: Any, consumer: Example
) -> None:
    """Bill all orders while random processes are killed and restarted."""
    seed = secrets.randbelow(1 << 32)
    chance = random.Random(seed)  # noqa: S311 - faults, not secrets
    kills = chance.sample(KILLS, len(KILLS))
    # A queue that is killed right after its creation may need a minute to recover.
    moments = sorted(chance.sample(range(ORDERS // 10, ORDERS), len(kills)))
    orders = [{"id": str(n), "total": n, "key": n % 97} for n in range(ORDERS + 1)]

    async def billed(least: int, what: str) -> None:
        async def is_billed() -> bool:
            return await invoices(shop) >= least

        await eventually(is_billed, PROGRESS_S, what=f"{what}, seed {seed}")

    for first in range(0, ORDERS, EACH):
        await place(shop, *orders[first : first + EACH])
    relay = RelayProcess(settings)
    async with relay, consumer.supervised():
        for moment, victim in zip(moments, kills, strict=True):
            await billed(moment, f"{moment} orders are billed, then the {victim} dies")
            await kill(victim, relay, broker, consumer)
        await relay.streaming(PROGRESS_S)
        await place(shop, orders[-1])  # the last order follows any redeliveries
        await billed(len(orders), "all are billed")

    rows = await shop.fetch("SELECT order_id FROM invoice")
    assert sorted(int(row["order_id"]) for row in rows) == list(range(len(orders)))


async def kill(
    victim: str, relay: RelayProcess, broker: Any, consumer: Example
) -> None:
    """Kill the victim and restart it."""
    match victim:
        case "relay":
            await relay.kill()
            await relay.start()
        case "broker":
            await asyncio.to_thread(broker.kill)
            await asyncio.to_thread(broker.start)
        case "consumer":
            consumer.kill()  # its supervisor restarts it
