"""The demo's consumer: reads what the relay has published, and counts."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import orjson
from aiokafka import AIOKafkaConsumer
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from pamqp import commands
from pamqp.header import ContentHeader

from cdc.sinks.rabbitmq.address import parse_url
from cdc.sinks.rabbitmq.connection import connect

if TYPE_CHECKING:
    from pathlib import Path

_POLL_S: Final = 0.05
_SHOWN: Final = 5
_PARTITIONS: Final = 3


@dataclass(slots=True)
class Received:
    """What the consumer has seen.

    Attributes:
        counts: how often each event id came.
        headers: of each event, by id.
        latest: the last few, for the picture: key, type, position.

    """

    counts: dict[str, int] = field(default_factory=dict)
    headers: dict[str, dict[str, str]] = field(default_factory=dict)
    latest: list[str] = field(default_factory=list)

    def add(self, headers: dict[str, str], key: str) -> None:
        """Take note of a record."""
        event_id = headers["id"]
        self.counts[event_id] = self.counts.get(event_id, 0) + 1
        self.headers[event_id] = headers
        self.latest.append(f"{key:.8} {headers['type']:<14} {headers['cdc.position']}")
        del self.latest[:-_SHOWN]

    def intact(self, sent: dict[str, dict[str, str]]) -> int:
        """Count the events that arrived with all the headers that they were given."""
        return sum(
            headers.items() <= self.headers.get(event_id, {}).items()
            for event_id, headers in sent.items()
        )


async def make_topic(bootstrap_servers: str, topic: str) -> None:
    """Make the topic, as an operator would."""
    admin = AIOKafkaAdminClient(bootstrap_servers=bootstrap_servers)
    await admin.start()
    try:
        await admin.create_topics([NewTopic(topic, _PARTITIONS, 1)])
    finally:
        await admin.close()


async def read_kafka(bootstrap_servers: str, topic: str, received: Received) -> None:
    """Read a topic from its beginning until cancelled."""
    async with AIOKafkaConsumer(
        topic,
        bootstrap_servers=bootstrap_servers,
        auto_offset_reset="earliest",
        enable_auto_commit=False,
        isolation_level="read_committed",
    ) as consumer:
        async for record in consumer:
            headers = {name: value.decode() for name, value in record.headers if value}
            received.add(headers, (record.key or b"").decode())


async def read_rabbitmq(url: str, queue: str, received: Received) -> None:
    """Read a queue until cancelled."""
    connection = await connect(parse_url(url))
    try:
        channel = await connection.open_channel()

        def take(found: Any) -> None:
            if isinstance(found, ContentHeader):
                headers: dict[str, Any] = dict(found.properties.headers or {})
                received.add(headers, headers["cdc.key"])
            elif isinstance(found, commands.Basic.Deliver):
                connection.send(channel, commands.Basic.Ack(found.delivery_tag or 0))

        connection.on_frame = take
        await connection.ask(channel, commands.Basic.Consume(queue=queue))
        await asyncio.get_running_loop().create_future()
    finally:
        await connection.close()


async def read_jsonl(path: Path, received: Received) -> None:
    """Read a file of events as it grows, until cancelled."""
    with path.open("rb") as lines:
        rest = b""
        while True:
            chunk = lines.read()
            if not chunk:
                await asyncio.sleep(_POLL_S)
                continue
            *whole, rest = (rest + chunk).split(b"\n")
            for line in whole:
                record = orjson.loads(line)
                headers = {name: value for name, value in record["headers"] if value}
                received.add(headers, record["key"] or "")
