"""Builds events for sink tests without a database."""

import asyncio
import contextlib
import time
import uuid
from typing import Any
lazy from collections.abc import AsyncIterator, Sequence

from cdc.outbox import Event, EventBatch
from cdc.sinks.kafka.settings import KafkaSettings, SaslSettings, SslSettings
from cdc.sinks.kafka.stores.positions import KafkaPositions
lazy from cdc.sinks.kafka.sink import KafkaSink

_NOW = object()


def event(
    topic: str,
    key: bytes | None = b"key",
    value: bytes | None = b"{}",
    *,
    timestamp_ms: Any = _NOW,
    partition_key: Any = _NOW,
) -> Event:
    """Build an event, which is partitioned by its key unless specified otherwise."""
    event_id = str(uuid.uuid4())
    return Event(
        event_id=event_id,
        topic=topic,
        key=key,
        value=value,
        headers=[("id", event_id.encode())],
        timestamp_ms=now_ms() if timestamp_ms is _NOW else timestamp_ms,
        partition_key=key if partition_key is _NOW else partition_key,
        size_bytes=200 + len(key or b"") + len(value or b""),
    )


def events(topic: str, count: int, *, key: bytes = b"key") -> list[Event]:
    """Build events for one key, with consecutive numbers as their values."""
    return [event(topic, key, str(number).encode()) for number in range(count)]


def batch(*of: Event | Sequence[Event]) -> EventBatch:
    flat: list[Event] = []
    for one in of:
        if isinstance(one, Event):
            flat.append(one)
        else:
            flat.extend(one)
    return EventBatch(
        events=flat, end_lsn=None, size_bytes=sum(e.size_bytes for e in flat)
    )


def now_ms() -> int:
    """Return the current time in epoch milliseconds."""
    return time.time_ns() // 1_000_000


def options(bootstrap_servers: str, **changes: Any) -> KafkaSettings:
    """Return sink settings; the prefixes ``ssl_`` and ``sasl_`` select a group."""
    ssl, sasl = (
        {
            name.removeprefix(group): changes.pop(name)
            for name in [*changes]
            if name.startswith(group)
        }
        for group in ("ssl_", "sasl_")
    )
    return KafkaSettings.model_construct(
        bootstrap_servers=bootstrap_servers,
        ssl=SslSettings.model_construct(**ssl),
        sasl=SaslSettings.model_construct(**sasl),
        **changes,
    )


def positions_in(settings: KafkaSettings, topic: str) -> KafkaPositions:
    """Return a position store on a topic."""
    return KafkaPositions(settings.model_copy(update={"state_topic": topic}))


def values(records: Sequence[Any]) -> list[bytes]:
    return [record.value for record in records]


@contextlib.asynccontextmanager
async def entered(sink: KafkaSink) -> AsyncIterator[KafkaSink]:
    """Enter a sink, and fail if closing it exceeds its time limit."""
    await sink.__aenter__()
    try:
        yield sink
    finally:
        async with asyncio.timeout(5):
            await sink.__aexit__(None, None, None)
