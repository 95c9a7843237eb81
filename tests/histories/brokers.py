"""Each broker, with a short acknowledgement timeout, and a way to interrupt it."""

import asyncio
import json
from contextlib import AsyncExitStack, closing
from typing import NamedTuple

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

TIMEOUT_S = 4
"""How long each broker but Redis waits for a consumer that has taken a message."""

_MAX_RECEIVES = 3


class Route(NamedTuple):
    """The way from a relay to the consumers."""

    address: str
    queue: str
    relay_settings: dict[str, str]
    init_options: tuple[str, ...] = ()


class Broker(AsyncExitStack):
    """A server for any number of histories, one after the other.

    Attributes:
        outage_s: how long the database must be down for the broker to give up on a
            consumer that does nothing about it.
        environment: variables for the consumers.

    """

    outage_s = 2 * TIMEOUT_S

    def __init__(self, version=""):
        super().__init__()
        self._version, self.environment = version, {}

    async def __aenter__(self):
        self._server = await asyncio.to_thread(lambda: self.enter_context(self._new()))
        return self

    async def restart(self, *, is_crash):
        await asyncio.to_thread(self._server.kill if is_crash else self._server.stop)
        await asyncio.to_thread(self._server.start)


class Kafka(Broker):
    name = "kafka"

    def _new(self):
        version = self._version or DEFAULT_KAFKA_VERSION
        make_archive(version)
        properties = {"group.min.session.timeout.ms": "1000"}
        return LocalKafka(version, properties=properties)

    async def route(self, name):
        address, topic = self._server.bootstrap_servers, f"outbox.event.{name}"
        async with Topics(address, "none to delete") as topics:
            await topics.create(topic, partitions=4)
        settings = {
            "CDC_KAFKA__BOOTSTRAP_SERVERS": address,
            "CDC_KAFKA__CREATE_TOPICS": "true",
        }
        return Route(address, topic, settings)


class _PunctualRabbitmq(LocalRabbitmq):
    """Checks ``consumer_timeout`` twice a second, instead of once a minute."""

    def _environment(self):
        environment = super()._environment()
        option = " -rabbit channel_tick_interval 500"
        environment["RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS"] += option
        return environment


class Rabbitmq(Broker):
    name = "rabbitmq"

    def _new(self):
        settings = {"consumer_timeout": str(TIMEOUT_S * 1000)}
        return _PunctualRabbitmq(settings, self._version)

    async def route(self, name):
        url = self._server.url
        settings = {"CDC_RABBITMQ__URL": url, "CDC_RABBITMQ__EXCHANGE": name}
        # A frozen consumer keeps the queue until its heartbeats are missed, because it
        # never confirms that consumer_timeout has closed its channel.
        address = f"{url}/?heartbeat={TIMEOUT_S}"
        options = "--queue", name, "--single-active-consumer"
        return Route(address, name, settings, options)


class Redis(Broker):
    name = "redis"
    outage_s = 3

    def _new(self):
        # With everysec, a slow disk delays the writes too, and a kill would lose them.
        return LocalRedis({"appendfsync": "no"})

    async def route(self, name):
        url = self._server.url
        return Route(url, f"outbox.event.{name}", {"CDC_REDIS__URL": url})


class Sqs(Broker):
    """The emulator keeps nothing on disk, so its connections are cut instead."""

    name = "sqs"
    outage_s = (_MAX_RECEIVES + 0.5) * TIMEOUT_S

    def _new(self):
        return LocalSqs()

    async def __aenter__(self):
        await super().__aenter__()
        proxy = Proxy("127.0.0.1", self._server.port)
        self._proxy = await self.enter_async_context(proxy)
        self._url = f"http://{proxy.address}"
        self.environment = aws_environment(self._url)
        return self

    async def route(self, name):
        queue = await asyncio.to_thread(self._create_queue, name)
        settings = self.environment | {"CDC_SQS__QUEUE": f"{name}.fifo"}
        return Route(self._url, queue, settings)

    def _create_queue(self, name):
        """Nobody reads the dead letters, so the checker misses their effects."""
        with closing(self._server.client("sqs")) as sqs:
            dead = sqs.get_queue_attributes(
                QueueUrl=create_queue(sqs, f"{name}-dead.fifo"),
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
            created = sqs.create_queue(QueueName=f"{name}.fifo", Attributes=attributes)
        return created["QueueUrl"]

    async def restart(self, *, is_crash):
        if is_crash:  # responses get lost, and their requests have taken effect
            self._proxy.stall(Direction.TO_CLIENT)
            await asyncio.sleep(1)
        await self._proxy.cut()
        self._proxy.resume()
        await asyncio.sleep(TIMEOUT_S + 1)
        await self._proxy.restore()


BROKERS = {one.name: one for one in (Kafka, Rabbitmq, Redis, Sqs)}
