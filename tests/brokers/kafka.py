"""Kafka, with a broker that concurrent runs share."""

import asyncio
import contextlib
from collections import Counter
from contextlib import closing
from operator import attrgetter

from aiokafka import AIOKafkaProducer
from confluent_kafka import Consumer, TopicPartition

from cdc.local import DEFAULT_KAFKA_VERSION, LocalKafka, PortLease
from tests.brokers.base import (
    LARGE,
    RunProxy,
    SharedBroker,
    decoded,
    is_probe,
)
from tests.servers.kafka import Topics
from tests.servers.kafka_classes import java_options, make_archive
from tests.servers.kafka_log import TopicLog
from tests.system.application import SIZE_LIMIT
from tests.system.oracle import Record
from tests.system.waiting import PATIENCE_S

PARTITIONS = 4
"""Of each topic of a history."""
COMPACTED = {
    "cleanup.policy": "compact",
    "segment.ms": "100",
    "min.cleanable.dirty.ratio": "0",
    "min.compaction.lag.ms": "500",
}
_HIGH_WATERMARK = -1
_partition = attrgetter("partition")


class Kafka(SharedBroker):
    sink = "kafka"
    weight = 4
    is_readable = needs_topics = fences = rewinds = True
    short_limits = ("CDC_KAFKA__DELIVERY_TIMEOUT_S",)
    faults = ("restart_broker",)

    async def open(self, servers):
        kafka = await servers.shared(_ProxiedKafka, servers.jobs)
        self._address = kafka.bootstrap_servers
        self.proxy = await self.enter_async_context(kafka.proxy())
        self._admin = await self.enter_async_context(Topics(self._address, self.name))
        self._logs = {}
        self._configs = {"max.message.bytes": SIZE_LIMIT}
        # Of the topic "orders": its earlier incarnations' records, and its log starts.
        self._earlier, self._starts = [], Counter()
        self._most_partitions = 2
        self.push_async_callback(self.end_foreign_transaction)
        self.settings |= {
            "CDC_KAFKA__BOOTSTRAP_SERVERS": self.proxy.address,
            "CDC_OUTBOX__TOPIC": self.name + ".{aggregatetype}",
            "CDC_KAFKA__STATE_TOPIC": f"{self.name}-positions",
            "CDC_KAFKA__PARKED_TOPIC": f"{self.name}-parked",
        }

    async def stored_position(self, _database):
        """It resends nothing."""

    async def create_topic(self, topic, configs=None):
        name = await self._admin.create(
            f"{self.name}.{topic}",
            partitions=2 if topic == "orders" else 1,
            configs=configs or {key: str(one) for key, one in self._configs.items()},
        )
        log = TopicLog(self._address, name)
        self._logs[topic] = await self.enter_async_context(log)
        if configs == COMPACTED:
            await self.enter_async_context(_following(log))

    async def create_unread_topic(self, topic):
        if f"{self.name}.{topic}" not in await self._admin.names():
            await self._admin.create(f"{self.name}.{topic}")

    async def accept_large_events(self):
        self._configs["max.message.bytes"] = LARGE
        await self.configure()

    async def configure(self, **configs):
        """Give "orders" these settings, in place of those of the last call."""
        await self._admin.configure(f"{self.name}.orders", **self._configs, **configs)

    async def add_partitions(self):
        """Double those of "orders": a key then moves only to a higher partition."""
        self._most_partitions *= 2
        await self._admin.grow(f"{self.name}.orders", self._most_partitions)

    async def key_partitions(self):
        """Return the highest partition of "orders" that each key has reached."""
        records = await self._logs["orders"].read(PATIENCE_S)
        keyed = (one for one in records if one.key is not None)
        return {one.key: one.partition for one in sorted(keyed, key=_partition)}

    async def truncate(self, first, share):
        """Truncate one of the first two partitions, and those that its keys move to."""
        used = set(map(_partition, await self._logs["orders"].read(PATIENCE_S)))
        for partition in {first, *(one for one in used if one % 2 == first)}:
            await self._truncate(partition, share)

    async def _truncate(self, partition, share):
        """Delete a share of the records of a partition of "orders", oldest first."""
        records = await self._logs["orders"].read(PATIENCE_S)
        end = max(
            (r.offset + 1 for r in records if r.partition == partition), default=0
        )
        start = self._starts[partition]
        self._starts[partition] = start = start + round(share * (end - start))
        await self._admin.delete_records(f"{self.name}.orders", partition, start)

    async def delete_topic(self):
        """Delete "orders"; ``create_topic`` brings it back."""
        records = [one for one in await self.records() if one.topic == "orders"]
        self._earlier = [one._replace(is_erased=True) for one in records]
        self._starts = Counter()
        del self._logs["orders"]
        await self._admin.delete(f"{self.name}.orders")

    async def delete_parking_store(self):
        await self._admin.delete(self.settings["CDC_KAFKA__PARKED_TOPIC"])

    async def begin_foreign_transaction(self):
        """Let another application write to our topic and leave its transaction open."""
        producer = self.foreign_transaction = AIOKafkaProducer(
            bootstrap_servers=self._address,
            transactional_id=f"foreign-{self.name}",
            transaction_timeout_ms=900_000,
        )
        await producer.start()
        await producer.begin_transaction()
        for partition in range(2):
            topic = f"{self.name}.orders"
            await producer.send_and_wait(topic, b"hello", b"foreign", partition)

    async def end_foreign_transaction(self):
        if self.foreign_transaction:
            producer, self.foreign_transaction = self.foreign_transaction, None
            await producer.commit_transaction()
            await producer.stop()

    async def has_probe(self, number):
        records = await self._logs["orders"].read(PATIENCE_S)
        return any(is_probe(one, number) for one in records)

    async def records(self):
        """Return all that was ever read, even if it has been removed since."""
        return self._earlier + [
            Record(
                topic,
                one.key.decode(),
                one.value,
                decoded(one.headers.items()),
                is_erased=topic == "orders"
                and one.offset < self._starts[one.partition],
            )
            for topic, log in self._logs.items()
            for one in await log.read(PATIENCE_S)
            if one.key not in {None, b"foreign"}
        ]

    @staticmethod
    def new_server(version):
        """Its clients would bypass a proxy, so only a restart disconnects them."""
        version = version or DEFAULT_KAFKA_VERSION
        make_archive(version)
        properties = {"group.min.session.timeout.ms": "1000"}
        return LocalKafka(version, properties=properties)

    async def _open_queues(self):
        self.address = self._server.bootstrap_servers
        async with Topics(self.address, "none to delete") as topics:
            for topic in self.queues:
                await topics.create(topic, partitions=PARTITIONS)
        self.settings |= {
            "CDC_KAFKA__BOOTSTRAP_SERVERS": self.address,
            "CDC_KAFKA__CREATE_TOPICS": "true",
        }

    async def purge(self, queue):
        async with Topics(self.address, "none to delete") as topics:
            for partition in range(PARTITIONS):
                await topics.delete_records(queue, partition, _HIGH_WATERMARK)
        # A consumer stops at deleted records, until an operator resets its offsets.
        await asyncio.to_thread(self._reset_to_earliest, queue)

    def acknowledged(self, topic):
        """Return the sum of the group's offsets."""
        with self._group(topic) as (consumer, partitions):
            return sum(max(one.offset, 0) for one in consumer.committed(partitions, 60))

    def _reset_to_earliest(self, topic):
        with self._group(topic) as (consumer, partitions):
            for partition in partitions:
                partition.offset, _ = consumer.get_watermark_offsets(partition, 30)
            consumer.commit(offsets=partitions, asynchronous=False)

    @contextlib.contextmanager
    def _group(self, topic):
        settings = {"bootstrap.servers": self.address, "group.id": topic}
        with closing(Consumer(settings)) as consumer:
            yield consumer, [TopicPartition(topic, one) for one in range(PARTITIONS)]


class _ProxiedKafka(LocalKafka):
    """Has a listener for each concurrent run, which advertises that run's proxy."""

    def __init__(self, jobs):
        make_archive(DEFAULT_KAFKA_VERSION)
        super().__init__()
        self._proxies = {f"RUN{number}": PortLease() for number in range(jobs)}
        self._leases |= {name: PortLease() for name in self._proxies}
        self._unused = list(self._proxies)
        self._properties = {
            "listeners": _listeners(self._leases),
            "advertised.listeners": _listeners(self._leases | self._proxies),
            "listener.security.protocol.map": ",".join(
                f"{name}:PLAINTEXT" for name in self._leases
            ),
            "num.network.threads": "1",
            "log.cleaner.backoff.ms": "500",
            # Records expire only when a step says so.
            "log.initial.task.delay.ms": "0",
            "log.retention.check.interval.ms": "86400000",
            "log.cleaner.dedupe.buffer.size": "2000000",
            "log.index.size.max.bytes": "65536",
            "metadata.max.idle.interval.ms": "0",
            "broker.heartbeat.interval.ms": "2000",
            "broker.session.timeout.ms": "120000",
        }

    @contextlib.asynccontextmanager
    async def proxy(self):
        name = self._unused.pop()
        try:
            port = self._proxies[name].port
            async with RunProxy(
                "127.0.0.1", self.port(name), listen_port=port
            ) as proxy:
                yield proxy
        finally:
            self._unused.append(name)

    def close(self):
        super().close()
        for lease in self._proxies.values():
            lease.release()

    def _options(self):
        quick_start = java_options(self.version).split()
        return [*super()._options(), "-XX:TieredStopAtLevel=1", *quick_start]


def _listeners(leases):
    return ",".join(f"{name}://127.0.0.1:{one.port}" for name, one in leases.items())


@contextlib.asynccontextmanager
async def _following(log):
    """Read a topic ahead of the log cleaner during the block.

    Otherwise a resent event whose original was compacted unread looks out of order.
    """
    is_over = False

    async def follow():
        while not is_over:
            await log.read(PATIENCE_S)
            await asyncio.sleep(0.2)

    task = asyncio.create_task(follow())
    try:
        yield
    finally:
        is_over = True
        await task
