"""A queue on each broker but Kafka, and consumers that run in the test's process.

An event's key is its id without the trailing digits, as in ``kafka_consumers.py``.
"""

import asyncio
import json
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager

import pika
import redis
import redis.asyncio
lazy import grpc
lazy from google.pubsub_v1 import SubscriberClient
lazy from google.pubsub_v1.services.subscriber.transports import SubscriberGrpcTransport

from cdc.local.pubsub import topic_path
from tests.servers.nats import api
from tests.services.kafka_consumers import apply, run_async, run_sync
from walferry.inbox import (
    NatsStream,
    PubSubSubscription,
    RabbitQueue,
    RedisStream,
    SqsQueue,
)
from walferry.jetstream.access import Access
from walferry.jetstream.connection import Connection
from walferry.jetstream.headers import encode


def key_of(name):
    return name.rstrip("0123456789")


class Nats:
    """The subject ``name``, in a stream that also takes the subjects below it."""

    def __init__(self, url, name, **config):
        self.url, self.name, self.stream = url, name, name.replace(".", "_")
        self.options = {"subject": name}
        self.config = {"name": self.stream, "subjects": [name, f"{name}.>"], **config}
        self.api("STREAM.CREATE", self.config)

    def api(self, request, body=None, consumer=None):
        parts = filter(None, [request, self.stream, consumer])
        return api(self.url, ".".join(parts), body)

    def send(self, *names, value=b"{}", subject=None, headers=()):
        async def publish():
            async with await Connection.open(Access(self.url)) as connection:
                for name in names:
                    pairs = {"id": name.encode(), "type": b"Placed"} | dict(headers)
                    encoded = encode(key_of(name).encode(), [*pairs.items()])
                    await connection.ask(subject or self.name, value, encoded)

        with ThreadPoolExecutor(1) as thread:
            thread.submit(asyncio.run, publish()).result()

    def left(self):
        [consumer] = self.api("CONSUMER.LIST")["consumers"]
        return consumer["num_pending"] + consumer["num_ack_pending"]

    @asynccontextmanager
    async def source(self, *, is_async):  # noqa: ARG002 - the same for both
        yield NatsStream(self.url, **self.options)


class PubSub:
    """A topic and an ordered subscription, both called ``name``.

    The consumers connect to ``address``, through the gRPC ``interceptors``.
    """

    def __init__(self, server, name, **fields):
        self.server, self.name, self.address = server, name, server.address
        self.options, self.interceptors = {}, []
        self.path = server.subscribe(name, name, **fields)

    def send(self, *names, value=b"{}", kind="Placed"):
        with self.server.publisher() as client:
            for name in names:
                key = key_of(name)
                named = {
                    "id": name,
                    "type": kind,
                    "cdc.key": key,
                    "cdc.topic": "orders",
                }
                message = {"data": value, "attributes": named, "ordering_key": key}
                client.publish(topic=topic_path(self.name), messages=[message])

    def pull(self):
        """Return the messages that no consumer has, and do not acknowledge them."""
        with self.server.subscriber() as client:
            request = {"subscription": self.path, "max_messages": 1000}
            return client.pull(request, timeout=30).received_messages

    def delete(self):
        with self.server.subscriber() as client:
            client.delete_subscription(subscription=self.path)

    @asynccontextmanager
    async def source(self, *, is_async):  # noqa: ARG002 - the same for both
        options = {"grpc.enable_http_proxy": 0, "grpc.max_receive_message_length": -1}
        channel = grpc.insecure_channel(self.address, [*options.items()])
        channel = grpc.intercept_channel(channel, *self.interceptors)
        with SubscriberClient(
            transport=SubscriberGrpcTransport(channel=channel)
        ) as client:
            yield PubSubSubscription(client, self.path, **self.options)


class Rabbit:
    def __init__(self, url, name, arguments=None):
        self.url, self.name, self.options = url, name, {}
        arguments = {"x-queue-type": "quorum"} if arguments is None else arguments
        with self.channel() as channel:
            channel.queue_declare(name, durable=True, arguments=arguments)

    @contextmanager
    def channel(self):
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            connection = pika.BlockingConnection(pika.URLParameters(self.url))
        with connection:
            yield connection.channel()

    def send(self, *names, value=b"{}"):
        with self.channel() as channel:
            channel.confirm_delivery()
            for name in names:
                headers = {"type": "Placed", "cdc.key": key_of(name), "note": "é"}
                properties = pika.BasicProperties(message_id=name, headers=headers)
                channel.basic_publish("", self.name, value, properties)

    def left(self):
        """Count the messages, once no consumer has any."""
        with self.channel() as channel:
            return channel.queue_declare(self.name, passive=True).method.message_count

    @asynccontextmanager
    async def source(self, *, is_async):  # noqa: ARG002 - the same for both
        yield RabbitQueue(self.url, self.name, **self.options)


class Redis:
    def __init__(self, url, name, **options):
        self.url, self.name, self.options = url, name, options
        self.group = None

    def client(self):
        return redis.Redis.from_url(self.url)

    def send(self, *names, value=b"{}"):
        with self.client() as client:
            for name in names:
                fields = {"cdc.key": key_of(name), "cdc.payload": value}
                client.xadd(self.name, fields | {"id": name, "type": "Placed"})

    def left(self):
        with self.client() as client:
            [group] = client.xinfo_groups(self.name)
            return group["pending"] + group["lag"]

    @asynccontextmanager
    async def source(self, *, is_async):
        if is_async:
            async with redis.asyncio.Redis.from_url(self.url, **self.options) as client:
                yield RedisStream(client, self.name, self.group)
        else:
            with redis.Redis.from_url(self.url, **self.options) as client:
                yield RedisStream(client, self.name, self.group)


class Sqs:
    def __init__(self, client, name, **attributes):
        self.client = client
        self.url = client.create_queue(
            QueueName=f"{name}.fifo", Attributes={"FifoQueue": "true", **attributes}
        )["QueueUrl"]
        self._sent = 0

    def send(self, *names, value=b"{}"):
        for name in names:
            self._sent += 1
            named = {"id": name, "type": "Placed", "cdc.key": key_of(name)}
            self.client.send_message(
                QueueUrl=self.url,
                MessageBody=value.decode(),
                MessageGroupId=key_of(name),
                MessageDeduplicationId=str(self._sent),
                MessageAttributes={
                    one: {"DataType": "String", "StringValue": text}
                    for one, text in (named | {"cdc.topic": "orders"}).items()
                },
            )

    def redrive(self, dead, count):
        """Move a message to the queue ``dead`` after ``count`` receives."""
        found = self.client.get_queue_attributes(
            QueueUrl=dead.url, AttributeNames=["QueueArn"]
        )
        target = found["Attributes"]["QueueArn"]
        policy = json.dumps({"deadLetterTargetArn": target, "maxReceiveCount": count})
        self.client.set_queue_attributes(
            QueueUrl=self.url, Attributes={"RedrivePolicy": policy}
        )

    def left(self):
        names = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]
        found = self.client.get_queue_attributes(
            QueueUrl=self.url, AttributeNames=names
        )
        return sum(map(int, found["Attributes"].values()))

    @asynccontextmanager
    async def source(self, *, is_async):  # noqa: ARG002 - the same for both
        yield SqsQueue(self.client, self.url)


@asynccontextmanager
async def consuming(inbox, queue, dsn, handler=apply, *, is_async, **options):
    """Consume during the block, and then stop gracefully."""
    stop = options.setdefault("stop", threading.Event())
    async with queue.source(is_async=is_async) as source:
        arguments = inbox, source, dsn, handler
        task = asyncio.create_task(
            run_async(*arguments, **options)
            if is_async
            else asyncio.to_thread(run_sync, *arguments, **options)
        )
        try:
            yield task
        finally:
            stop.set()
            await asyncio.wait_for(task, 60)
