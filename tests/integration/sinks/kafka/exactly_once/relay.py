"""Drives the Kafka sink as a leading relay does, without a database."""

import contextlib
import uuid
lazy from collections.abc import AsyncIterator

from cdc.outbox import Event
from cdc.position import Identity, Position
from cdc.sinks import StoredPosition
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import batch, now_ms, options
from walferry_base.lsn import Lsn
lazy from cdc.sinks.kafka.settings import KafkaSettings

RELAY = "shop.walferry"


def event(topic: str, lsn: int, *, key: bytes = b"key", number: int = 0) -> Event:
    """Build an event whose transaction commits at the given LSN."""
    event_id = str(uuid.uuid4()).encode()
    headers: list[tuple[str, bytes | None]] = [
        ("id", event_id),
        ("cdc.position", b"0000-%016X-%08X" % (lsn, number)),
        ("cdc.committed", b"2026-01-31T12:00:00.123456Z"),
    ]
    value = b"%d" % lsn
    return Event(event_id.decode(), topic, key, value, headers, now_ms(), key, 300)


class Relay:
    """A sink, driven the way a relay's session drives it."""

    def __init__(self, settings: KafkaSettings) -> None:
        self.sink = KafkaSink(settings, f"walferry-{RELAY}")
        self.term = 0

    @contextlib.asynccontextmanager
    async def leading(self) -> AsyncIterator[KafkaSink]:
        """Read the position and act as the leader during the block."""
        async with self.sink.positions as positions:
            stored = await positions.read(RELAY)
            self.term = 1 if stored is None else stored.term + 1
            self.sink.is_leader = True
            async with self.sink:
                await self.store(0)
                yield self.sink

    async def store(self, lsn: int) -> None:
        """Store a position at this LSN."""
        position = Position(
            name=RELAY,
            term=self.term,
            epoch=0,
            end_lsn=Lsn(lsn),
            identity=Identity(
                system_id="1",
                timeline=1,
                database="shop",
                slot="walferry",
                plugin="pgoutput",
            ),
        )
        stored = StoredPosition(RELAY, self.term, position.document())
        await self.sink.positions.write(stored)


async def prepared(address, topic, **changes):
    settings = options(address, state_topic=f"{topic}.positions", **changes)
    await KafkaSink(settings).positions.make()
    return settings


async def publish(relay, *events):
    async with relay.leading() as sink:
        await (await sink.publish(batch(events)))
    return sink.appends_once
