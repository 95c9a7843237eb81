"""The Kafka side of a measurement: the broker, its topics and their record counts."""

import asyncio
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from itertools import batched
from typing import Final, Self
lazy from collections.abc import AsyncIterator, Mapping, Sequence

from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewTopic

from bench.link import link
from cdc.local import LocalKafka, PortLease

PARTITIONS: Final = 6
_ANSWER_DEADLINE_S: Final = 60.0
_AT_ONCE: Final = 100
"""Topics created per request."""

STOCK_JVM: Final = (
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
)
"""From Kafka's bin/kafka-run-class.sh, for brokers and Connect workers alike."""

_HEAP: Final = ("-Xms1G", "-Xmx1G", "-XX:+AlwaysPreTouch")
"""From bin/kafka-server-start.sh. With the launcher's small heap the broker pauses for
20 ms every two seconds under load, and that would be every relay's p99. Touching the
heap at the start keeps its page faults out of the first measurements."""


_DISTANT: Final = "DISTANT"


class _Server(LocalKafka):
    """Has a second listener, which advertises the port of a delayed link."""

    jvm_options = (*_HEAP, *STOCK_JVM)

    def __init__(self, link_port: int) -> None:
        super().__init__()
        self._leases[_DISTANT] = PortLease()
        ports = {name: lease.port for name, lease in self._leases.items()}
        self._properties = {
            "listeners": _listeners(ports),
            "advertised.listeners": _listeners(ports | {_DISTANT: link_port}),
            "listener.security.protocol.map": ",".join(
                f"{name}:PLAINTEXT" for name in ports
            ),
        }


def _listeners(ports: Mapping[str, int]) -> str:
    return ",".join(f"{name}://127.0.0.1:{port}" for name, port in ports.items())


class Broker:
    """A temporary Kafka, as an async context manager.

    Attributes:
        address: the bootstrap address for contestants.
        direct_address: the one that is never delayed.

    """

    def __init__(self) -> None:
        self._link = PortLease()
        self._server = _Server(self._link.port)
        self.address = self.direct_address = self._server.bootstrap_servers
        self._admin: AIOKafkaAdminClient | None = None

    async def __aenter__(self) -> Self:
        try:
            await asyncio.to_thread(self._server.start)
            self._admin = AIOKafkaAdminClient(bootstrap_servers=self.address)
            await self._admin.start()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the client and stop the broker; idempotent."""
        admin, self._admin = self._admin, None
        try:
            if admin is not None:
                async with asyncio.timeout(5):
                    await admin.close()
        except TimeoutError:
            pass  # the broker is stopped next anyway
        finally:
            await asyncio.to_thread(self._server.close)
            self._link.release()

    @asynccontextmanager
    async def distant(self, round_trip_s: float) -> AsyncIterator[None]:
        """Put ``address`` behind a delayed link for the block."""
        async with link(self._link.port, self._server.port(_DISTANT), round_trip_s):
            self.address = f"127.0.0.1:{self._link.port}"
            try:
                yield
            finally:
                self.address = self.direct_address

    @property
    def release(self) -> str:
        return self._server.version

    @asynccontextmanager
    async def topics(
        self,
        names: Sequence[str],
        *,
        partitions: int = PARTITIONS,
        configs: Mapping[str, str] | None = None,
    ) -> AsyncIterator[Ends]:
        """Create empty topics, and delete them at the end of the block."""
        assert self._admin is not None
        admin = self._admin
        made: list[str] = []
        try:
            for part in batched(names, _AT_ONCE, strict=False):
                made += part
                wanted = [
                    NewTopic(name, partitions, 1, topic_configs=dict(configs or {}))
                    for name in part
                ]
                async with asyncio.timeout(_ANSWER_DEADLINE_S):
                    await admin.create_topics(wanted)
            async with Ends(self.direct_address, names, partitions) as ends:
                yield ends
        finally:
            for part in batched(made, _AT_ONCE, strict=False):
                async with asyncio.timeout(_ANSWER_DEADLINE_S):
                    await admin.delete_topics(list(part))

    def timed_topic(self, name: str) -> AbstractAsyncContextManager[Ends]:
        """Provide a topic whose records have the time of their append."""
        return self.topics([name], configs={"message.timestamp.type": "LogAppendTime"})

    def reader(self, topic: str) -> tuple[str, ...]:
        """Return the module that consumes a topic, and its first arguments."""
        return "bench.reader", self.direct_address, topic, str(PARTITIONS)


class Ends:
    """Counts the records in topics by their partitions' end offsets."""

    def __init__(self, address: str, names: Sequence[str], partitions: int) -> None:
        self._consumer = AIOKafkaConsumer(
            bootstrap_servers=address, enable_auto_commit=False
        )
        self._partitions = [
            TopicPartition(name, number)
            for name in names
            for number in range(partitions)
        ]
        self.partitions = len(self._partitions)

    async def __aenter__(self) -> Self:
        try:
            # Assigning makes the client cache the partition leaders. Pausing keeps it
            # from fetching records, so that it only asks for end offsets.
            self._consumer.assign(self._partitions)
            self._consumer.pause(*self._partitions)
            async with asyncio.timeout(_ANSWER_DEADLINE_S):
                await self._consumer.start()
                await self.total()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        async with asyncio.timeout(_ANSWER_DEADLINE_S):
            await self._consumer.stop()

    async def total(self) -> int:
        """Return how many records the topics have."""
        async with asyncio.timeout(_ANSWER_DEADLINE_S):
            ends = await self._consumer.end_offsets(self._partitions)
        return sum(ends.values())

    async def headers(self) -> str:
        """Return the names and values of one record's headers."""
        async with asyncio.timeout(_ANSWER_DEADLINE_S):
            await self._consumer.seek_to_beginning()
            self._consumer.resume(*self._partitions)
            return repr((await self._consumer.getone()).headers)

    async def reach(self, count: int) -> None:
        """Wait until the topics have this many records."""
        while await self.total() < count:  # noqa: ASYNC110 - another process fills them
            await asyncio.sleep(0.05)
