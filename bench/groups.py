"""``cdc consumers``, for few and for many groups and partitions."""

import asyncio
import random
import subprocess
import time
from typing import Final

import orjson
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

from bench.process import python
from bench.table import Table, number
lazy from bench.session import Session

_HEAD: Final = "groups", "partitions", "records", "seconds"
_NOTE: Final = (
    "1 KB records. Each group has stopped at a random offset of each partition. The"
    " time is that of the whole command, with its start-up."
)


async def groups(session: Session) -> None:
    """Measure with up to 200 groups, 100 partitions and 500,000 records by default."""
    report, events = session.report, session.options.events
    with report.table(Table(title="cdc consumers", head=_HEAD, notes=[_NOTE])) as table:
        for size in (2, 6, events // 50), (200, 100, events):
            async with asyncio.timeout(600):
                seconds = await measure(session, *size)
            table.add(*map(str, size), number(seconds))
            report.keep("groups", {"size": size, "seconds": seconds})
        report.target("cdc consumers: seconds for 200 groups", seconds, most=10)


async def measure(session: Session, count: int, partitions: int, records: int) -> float:
    """Return the command's time, for ``count`` groups."""
    topic, address = f"groups_{count}", session.broker.address
    each, chance = max(records // partitions, 1), random.Random(count)  # noqa: S311
    places = [TopicPartition(topic, partition) for partition in range(partitions)]
    async with session.broker.topics([topic], partitions=partitions):
        async with AIOKafkaProducer(bootstrap_servers=address) as producer:
            for place in places:
                for _ in range(each):
                    await producer.send(topic, bytes(1000), partition=place.partition)
        for group in range(count):
            async with AIOKafkaConsumer(
                bootstrap_servers=address,
                group_id=f"{topic}.{group}",
                enable_auto_commit=False,
            ) as consumer:
                consumer.assign(places)
                consumer.pause(*places)
                await consumer.commit({at: chance.randint(0, each) for at in places})
        settings = {
            "CDC_POSTGRES__DSN": "host=/nonexistent user=unused",
            "CDC_KAFKA__BOOTSTRAP_SERVERS": address,
            "CDC_OUTBOX__TOPIC": topic,
        }
        command = python("-m", "cdc.cli", "consumers", "--json", variables=settings)
        began = time.monotonic()
        printed = await asyncio.to_thread(
            subprocess.check_output, command.argv, env=command.variables
        )
        seconds = time.monotonic() - began
    assert len(orjson.loads(printed)["groups"]) == count
    return seconds
