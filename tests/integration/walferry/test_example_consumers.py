"""Each example consumer applies each event once, despite consumer and relay crashes."""

from typing import Any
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
lazy from cdc.local import LocalRabbitmq
lazy from tests.servers.kafka import Topics
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres

ORDERS = 100


@pytest.mark.kafka
@pytest.mark.parametrize(
    "name",
    [
        name if "kafka" in name else pytest.param(name, marks=pytest.mark.slow)
        for name in WITH_KAFKA
    ],
)
async def test_kafka_example_bills_each_order_once(
    database: Source, name: str, kafka: Any, topics: Topics, topic: str, tmp_path: Path
) -> None:
    servers = kafka.bootstrap_servers
    await topics.create(topic)
    relay = await open_shop(
        database, CDC_KAFKA__BOOTSTRAP_SERVERS=servers, CDC_OUTBOX__TOPIC=topic
    )
    consumer = Example(name, topic, tmp_path, database, KAFKA=servers)

    await bill_all(database, relay, consumer)


@pytest.mark.rabbitmq
@pytest.mark.parametrize("name", WITH_RABBITMQ)
async def test_rabbitmq_example_bills_each_order_once(
    database: Source, name: str, rabbitmq: LocalRabbitmq, topic: str, tmp_path: Path
) -> None:
    relay = await open_shop(
        database,
        "--queue",
        topic,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=rabbitmq.url,
        CDC_RABBITMQ__EXCHANGE=topic,
    )
    consumer = Example(name, topic, tmp_path, database, RABBITMQ=rabbitmq.url)

    await bill_all(database, relay, consumer)


async def bill_all(shop: Source, relay: dict[str, str], consumer: Example) -> None:
    """One order cannot be billed, so it is parked with the later events of its key."""
    half = ORDERS // 2
    orders: list[Any] = [
        {"id": str(n), "total": n, "key": n % 7} for n in range(ORDERS)
    ]
    odd = {"id": "odd", "key": "odd"}, {"id": "behind", "total": 1, "key": "odd"}

    async def billed(least: int) -> bool:
        return await invoices(shop) >= least

    await place(shop, orders[0], kind="OrderShipped")
    await place(shop, *odd, *orders[:half])
    async with consumer.running(), RelayProcess(relay) as process:
        await eventually(lambda: billed(half), 120, what="one half is billed")
        # The relay stores its position after the first of these, and then not for three
        # seconds. It therefore resends the others, at least to RabbitMQ.
        await place(shop, orders[half])
        await eventually(lambda: billed(half + 1), 60, what="one more is billed")
        await place(shop, *orders[half + 1 : -1])
        await eventually(lambda: billed(half + 2), 60, what="the next one is billed")
        await process.kill()
    async with consumer.running(stops_cleanly=True), RelayProcess(relay) as process:
        await process.streaming()
        await place(shop, orders[-1])  # arrives after any redeliveries
        await eventually(lambda: billed(ORDERS), 120, what="all are billed")
        is_parked = "SELECT max(attempts) >= 2 FROM walferry_inbox_failed"
        await eventually(lambda: shop.value(is_parked), 60, what="one is parked")
        assert await process.stop() == 0

    rows = await shop.fetch("SELECT order_id FROM invoice")
    assert sorted(int(row["order_id"]) for row in rows) == list(range(ORDERS))
    parked = await shop.fetch(
        "SELECT convert_from(value, 'UTF8')::json ->> 'id' AS id, least(attempts, 2)"
        " FROM walferry_inbox_failed ORDER BY number"
    )
    # Automatic retries keep adding to the two attempts that parked it.
    assert [tuple(row.values()) for row in parked] == [("odd", 2), ("behind", 0)]
