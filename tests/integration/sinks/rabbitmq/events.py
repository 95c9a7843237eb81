"""Builds events and sinks for the RabbitMQ tests."""

from typing import Any

from pydantic import SecretStr

from cdc.outbox import Event, EventBatch, batch_of
from cdc.sinks.rabbitmq.settings import RabbitmqSettings
from cdc.sinks.rabbitmq.sink import RabbitmqSink
from cdc.testing import MemoryPositions
lazy from tests.servers.rabbitmq import Queues, Received


def sink_to(url: str, exchange: str, relay: str = "", **options: Any) -> RabbitmqSink:
    """Return the sink of a leading relay."""
    settings = RabbitmqSettings(url=SecretStr(url), exchange=exchange, **options)
    sink = RabbitmqSink(settings, relay or exchange, MemoryPositions())
    sink.is_leader = True
    return sink


def event(number: int, route: str = "a.b", value: bytes | None = b"") -> Event:
    """Return the event with this number."""
    name = str(number)
    position = f"0000-{number:016X}-00000000".encode()
    return Event(
        event_id=name,
        topic=route,
        key=b"k",
        value=name.encode() if value == b"" else value,
        headers=[("id", name.encode()), ("type", b"t"), ("cdc.position", position)],
        timestamp_ms=1_769_860_800_000,
        partition_key=b"k",
        size_bytes=100,
    )


def batch(*numbers: int, route: str = "a.b") -> EventBatch:
    """Return a batch of events for one routing key."""
    return batch_of([event(number, route) for number in numbers])


async def numbers(queues: Queues, queue: str, count: int) -> list[int]:
    """Read ``count`` messages, and return their numbers."""
    return numbers_of(await queues.read(queue, count))


def numbers_of(messages: list[Received]) -> list[int]:
    return [int(one.value) for one in messages]
