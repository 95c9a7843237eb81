"""The fault tests' environment: servers, an outbox, a topic, and relay processes."""

import time
from dataclasses import dataclass

from tests.relays.harness import Relay
from tests.waiting import eventually
from walferry_base.lsn import Lsn
lazy from tests.servers.kafka import Topics

SENDER_TIMEOUT_S = 2


@dataclass(kw_only=True)
class Stage(Relay):
    """A source with an outbox, a Kafka, and a topic of six partitions."""

    kafka: str
    topics: Topics
    topic: str

    def sink_settings(self) -> dict[str, str]:
        return {
            "CDC_KAFKA__BOOTSTRAP_SERVERS": self.kafka,
            "CDC_OUTBOX__TOPIC": self.topic,
            "CDC_OUTBOX__COLUMNS__HEADERS": "headers",
            "CDC_BACKOFF__MAX_S": "2",
        }

    async def wal_end(self) -> Lsn:
        """Return the server's current WAL position."""
        end = await self.source.value("SELECT pg_current_wal_lsn()::text")
        return Lsn.parse(end)

    async def caught_up(self, deadline_s: float = 30.0) -> float:
        """Wait until the slot has confirmed everything committed so far.

        Returns how many seconds that took.
        """
        began = time.monotonic()
        end = await self.wal_end()

        async def is_confirmed() -> bool:
            return await self.slot_at() >= end

        await eventually(is_confirmed, deadline_s, what="all that is committed arrives")
        return time.monotonic() - began

    async def shorten_sender_timeout(self) -> None:
        """Make Postgres drop a frozen relay after ``SENDER_TIMEOUT_S``.

        A stalled machine then ends sessions too, so use it only to freeze a relay.
        """
        await self.source.execute(
            f'ALTER DATABASE "{self.source.database}"'
            f" SET wal_sender_timeout = '{SENDER_TIMEOUT_S}s'"
        )

    async def set(self) -> None:
        """Create the outbox and the topic."""
        await self.source.create_outbox()
        await self.topics.create(self.topic, partitions=6)
