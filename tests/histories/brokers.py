"""Each broker, with a short acknowledgement timeout, and ways to interrupt it."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager, closing, nullcontext

from confluent_kafka import Consumer, TopicPartition
from pamqp.commands import Queue
from redis.asyncio import Redis as RedisClient

from cdc.demo.queues import create_queue
from cdc.local import (
    DEFAULT_KAFKA_VERSION,
    LocalKafka,
    LocalRabbitmq,
    LocalRedis,
    LocalSqs,
)
from cdc.local.aws import aws_environment
from tests.servers.kafka import Topics
from tests.servers.kafka_classes import make_archive
from tests.servers.proxy import Direction, Proxy
from tests.servers.rabbitmq import QUORUM, Queues
from tests.servers.rabbitmq_cluster import rabbitmq_cluster
from tests.waiting import eventually

TIMEOUT_S = 4
"""How long each broker but Redis waits for a consumer that has taken a message."""
PARTITIONS = 4

_MAX_RECEIVES = 10  # the lowest that run() accepts
_HIGH_WATERMARK = -1
_PATIENCE_S = 120


class Broker(AsyncExitStack):
    """One history's way from a relay to the consumers, with a queue for each source.

    Its ``purge(queue)`` removes all that a queue holds.

    Args:
        shared: holds what ``new_server()`` has returned.
        sources: the aggregate types of the events.

    Attributes:
        name: the relay's sink.
        faults: those that only some brokers have.
        rewinds: whether a consumer can read the events of lost commits again.
        outage_s: how long the database must be down for the broker to give up on a
            consumer that does nothing about it.
        address: for the consumers, as are ``queues`` and ``environment``.

    """

    faults = ("restart_broker", "cut_broker_connections")
    rewinds = False
    outage_s = 2 * TIMEOUT_S

    def __init__(self, shared, sources):
        super().__init__()
        self._shared, self._server, self._sources = shared, shared.server, sources
        self.queues = [f"outbox.event.{source}" for source in sources]
        self.environment = {}

    def disrupted(self):
        """Return the context for a fault that affects the other histories too."""
        return self._shared.disrupted()

    async def restart(self, *, is_crash):
        await self._shared.together(lambda: _restart(self._server, is_crash=is_crash))

    async def cut_connections(self):
        await self._proxy.drop_connections()

    async def _start_proxy(self):
        proxy = Proxy("127.0.0.1", self._server.port)
        self._proxy = await self.enter_async_context(proxy)
        return proxy.address


def _restart(server, *, is_crash):
    (server.kill if is_crash else server.stop)()
    server.start()


class Kafka(Broker):
    """Its clients would bypass a proxy, so only a restart cuts their connections."""

    name = "kafka"
    faults = ("restart_broker",)
    rewinds = True

    @staticmethod
    def new_server(version):
        version = version or DEFAULT_KAFKA_VERSION
        make_archive(version)
        properties = {"group.min.session.timeout.ms": "1000"}
        return LocalKafka(version, properties=properties)

    async def set_up(self):
        self.address = self._server.bootstrap_servers
        async with Topics(self.address, "none to delete") as topics:
            for topic in self.queues:
                await topics.create(topic, partitions=PARTITIONS)
        self.relay_settings = {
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
        settings = {"bootstrap.servers": self.address, "group.id": topic}
        with closing(Consumer(settings)) as consumer:
            partitions = [TopicPartition(topic, one) for one in range(PARTITIONS)]
            return sum(max(one.offset, 0) for one in consumer.committed(partitions, 60))

    def _reset_to_earliest(self, topic):
        settings = {"bootstrap.servers": self.address, "group.id": topic}
        with closing(Consumer(settings)) as consumer:
            partitions = [TopicPartition(topic, one) for one in range(PARTITIONS)]
            for partition in partitions:
                partition.offset, _ = consumer.get_watermark_offsets(partition, 30)
            consumer.commit(offsets=partitions, asynchronous=False)


class _PunctualRabbitmq(LocalRabbitmq):
    """Checks ``consumer_timeout`` twice a second, instead of once a minute."""

    def _environment(self):
        environment = super()._environment()
        option = " -rabbit channel_tick_interval 500"
        environment["RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS"] += option
        return environment


class Rabbitmq(Broker):
    name = "rabbitmq"

    @staticmethod
    def new_server(version):
        return _PunctualRabbitmq({"consumer_timeout": str(TIMEOUT_S * 1000)}, version)

    async def set_up(self):
        await self._declare(self._server.url, await self._start_proxy())

    async def _declare(self, url, consumers_hosts):
        exchange = self._sources[0]
        arguments = QUORUM | {"x-single-active-consumer": True, "x-delivery-limit": 999}
        async with Queues(url, exchange) as queues:
            await queues.create_exchange()
            for queue, source in zip(self.queues, self._sources, strict=True):
                await queues.create(queue, f"{source}.*", arguments)
        self.relay_settings = {
            "CDC_RABBITMQ__URL": url,
            "CDC_RABBITMQ__EXCHANGE": exchange,
        }
        # A frozen consumer keeps the queue until its heartbeats are missed, because it
        # never confirms that consumer_timeout has closed its channel.
        self.address = f"amqp://guest:guest@{consumers_hosts}/?heartbeat={TIMEOUT_S}"

    async def purge(self, queue):
        url = self.relay_settings["CDC_RABBITMQ__URL"]
        async with Queues(url, self._sources[0]) as queues:
            await queues.ask(Queue.Purge(queue=queue))


class RabbitmqCluster(Rabbitmq):
    """Three nodes. The first leads the queues, and every client tries it first."""

    faults = ("lose_node",)

    @staticmethod
    def new_server(_version):
        return rabbitmq_cluster()

    async def set_up(self):
        hosts = ",".join(f"127.0.0.1:{node.port}" for node in self._server)
        await self._declare(f"amqp://guest:guest@{hosts}", hosts)

    @asynccontextmanager
    async def node_down(self):
        await self._shared.together(self._server[0].kill)
        try:
            yield
        finally:
            await self._shared.together(self._server[0].start)


class Redis(Broker):
    """It starts in a moment, so each history has its own."""

    name = "redis"
    faults = (*Broker.faults, "fail_over")
    outage_s = 3

    @staticmethod
    def new_server(_version):
        return nullcontext()

    async def set_up(self):
        self._server = await self._start_server()
        self.address = f"redis://{await self._start_proxy()}/0"
        self.relay_settings = {"CDC_REDIS__URL": self.address}

    async def _start_server(self):
        # With everysec, a slow disk delays the writes too, and a kill would lose them.
        settings = {"appendfsync": "no", "repl-diskless-sync-delay": "0"}
        return await asyncio.to_thread(self.enter_context, LocalRedis(settings))

    def disrupted(self):
        return nullcontext()

    async def restart(self, *, is_crash):
        await asyncio.to_thread(_restart, self._server, is_crash=is_crash)

    async def purge(self, queue):
        await _ask(self._server, "XTRIM", queue, "MAXLEN", 0)

    async def add_replica(self):
        self._replica = await self._start_server()
        await _ask(self._replica, "REPLICAOF", "127.0.0.1", self._server.port)

        async def is_online():
            theirs = await _ask(self._server, "INFO")
            ours = await _ask(self._replica, "INFO")
            return (
                "online" in str(theirs.get("slave0"))
                and ours["master_link_status"] == "up"
                and ours["aof_enabled"]
                and not ours["aof_rewrite_in_progress"]
                and not ours["aof_rewrite_scheduled"]
            )

        await eventually(is_online, _PATIENCE_S)

    async def fail_over(self):
        """Swap the roles; the old primary keeps its clients. The name follows later."""
        await _ask(self._server, "FAILOVER")

        async def is_promoted():
            return (await _ask(self._replica, "INFO"))["role"] == "master"

        await eventually(is_promoted, _PATIENCE_S)
        await asyncio.sleep(2)
        self._server = self._replica
        self._proxy.redirect(self._server.port)


async def _ask(server, *command):
    async with RedisClient.from_url(server.url) as client:
        return await client.execute_command(*command)


class Sqs(Broker):
    """The emulator keeps nothing on disk, so it is made unreachable instead."""

    name = "sqs"
    outage_s = 3.5 * TIMEOUT_S

    @staticmethod
    def new_server(_version):
        return LocalSqs()

    async def set_up(self):
        self.address = f"http://{await self._start_proxy()}"
        self.environment = aws_environment(self.address)
        self.queues = await asyncio.to_thread(self._create_queues)
        self.relay_settings = self.environment | {
            "CDC_OUTBOX__TOPIC": "{aggregatetype}"
        }

    def _create_queues(self):
        """Nobody reads the dead letters, so the checker misses their effects."""
        with closing(self._server.client("sqs")) as sqs:
            dead = sqs.get_queue_attributes(
                QueueUrl=create_queue(sqs, f"{self._sources[0]}-dead.fifo"),
                AttributeNames=["QueueArn"],
            )
            redrive = {
                "deadLetterTargetArn": dead["Attributes"]["QueueArn"],
                "maxReceiveCount": _MAX_RECEIVES,
            }
            attributes = {
                "FifoQueue": "true",
                "VisibilityTimeout": str(TIMEOUT_S),
                "RedrivePolicy": json.dumps(redrive),
            }
            created = [
                sqs.create_queue(QueueName=f"{source}.fifo", Attributes=attributes)
                for source in self._sources
            ]
        return [one["QueueUrl"] for one in created]

    async def purge(self, queue):
        with closing(self._server.client("sqs")) as sqs:
            await asyncio.to_thread(sqs.purge_queue, QueueUrl=queue)

    def disrupted(self):
        return nullcontext()

    async def restart(self, *, is_crash):
        if is_crash:  # responses get lost, and their requests have taken effect
            self._proxy.stall(Direction.TO_CLIENT)
            await asyncio.sleep(1)
        await self._proxy.cut()
        self._proxy.resume()
        await asyncio.sleep(TIMEOUT_S + 1)
        await self._proxy.restore()


BROKERS = {one.name: one for one in (Kafka, Rabbitmq, Redis, Sqs)}
CLUSTERS = {"rabbitmq-cluster": RabbitmqCluster}
