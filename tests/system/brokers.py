"""One run's share of a broker, as its administrator and its consumers see it.

Each has ``settings`` for the relay, and a ``proxy`` that carries the relay's traffic.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

from aiokafka import AIOKafkaProducer
from pamqp import commands

from tests.servers.kafka import Topics
from tests.servers.kafka_log import TopicLog
from tests.servers.rabbitmq import Queues, Tail
from tests.system.application import SIZE_LIMIT
from tests.system.oracle import Record
from tests.system.servers import RunProxy
from tests.system.waiting import PATIENCE_S, until

_LARGE = 1_000_000
COMPACTED = {
    "cleanup.policy": "compact",
    "segment.ms": "100",
    "min.cleanable.dirty.ratio": "0",
}


class Broker(contextlib.AsyncExitStack):
    proxy = foreign_transaction = None

    def __init__(self):
        super().__init__()
        self.name = f"s{secrets.token_hex(4)}"
        self.settings = {}

    async def create_topic(self, topic):
        """Files and streams accept any topic."""

    async def accept_large_events(self):
        """Files have no size limit."""

    async def subscribe(self):
        """Begin to consume, now that ``cdc init`` has run."""

    async def has_probe(self, number):
        return any(_is_probe(one, number) for one in await self.records())

    async def stored_position(self, _database):
        """Return the relay's position record, if this sink may resend what follows."""


class JsonLines(Broker):
    async def open(self, _servers):
        folder = self.enter_context(tempfile.TemporaryDirectory())
        self._path = Path(folder, "events.jsonl")
        self._path.touch()
        self.settings = {
            "CDC_SINK": "jsonl",
            "CDC_JSONL__PATH": str(self._path),
            "CDC_OUTBOX__TOPIC": "{aggregatetype}",
        }

    async def stored_position(self, _database):
        with contextlib.suppress(FileNotFoundError):
            stored = json.loads(self._path.with_suffix(".jsonl.position").read_text())
            return stored.get(self.name, {}).get("position")

    async def delete_parking_store(self):
        self._path.with_suffix(".jsonl.parked").unlink(missing_ok=True)

    async def records(self):
        *lines, _torn = self._path.read_bytes().split(b"\n")
        return [
            Record(line["topic"], line["key"], line["value"], dict(line["headers"]))
            for line in map(json.loads, lines)
        ]


class Kafka(Broker):
    async def open(self, servers):
        kafka = await servers.kafka()
        self._address = kafka.bootstrap_servers
        self.proxy = await self.enter_async_context(kafka.proxy())
        self._admin = await self.enter_async_context(Topics(self._address, self.name))
        self._logs = {}
        self.push_async_callback(self.end_foreign_transaction)
        self.settings = {
            "CDC_KAFKA__BOOTSTRAP_SERVERS": self.proxy.address,
            "CDC_OUTBOX__TOPIC": self.name + ".{aggregatetype}",
            "CDC_KAFKA__STATE_TOPIC": f"{self.name}-positions",
            "CDC_KAFKA__PARKED_TOPIC": f"{self.name}-parked",
            # On a slow machine the relay has to wait instead of degrading.
            "CDC_KAFKA__REQUIRE_EXACTLY_ONCE": "true",
        }

    async def create_topic(self, topic, configs=None):
        name = await self._admin.create(
            f"{self.name}.{topic}",
            partitions=2 if topic == "orders" else 1,
            configs=configs or {"max.message.bytes": str(SIZE_LIMIT)},
        )
        log = TopicLog(self._address, name)
        self._logs[topic] = await self.enter_async_context(log)

    async def accept_large_events(self):
        await self._admin.configure(f"{self.name}.orders", max_message_bytes=_LARGE)

    async def delete_parking_store(self):
        async def is_gone():
            return name not in await self._admin.names()

        name = self.settings["CDC_KAFKA__PARKED_TOPIC"]
        await self._admin.delete(name)
        await until(is_gone, f"topic {name} is deleted")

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
        return any(_is_probe(one, number) for one in records)

    async def records(self):
        """Return all that was ever read, even if compaction has removed it since."""
        return [
            Record(topic, one.key.decode(), one.value, decoded(one.headers.items()))
            for topic, log in self._logs.items()
            for one in await log.read(PATIENCE_S)
            if one.key not in {None, b"foreign"}
        ]


class Rabbitmq(Broker):
    async def open(self, servers):
        server = await servers.rabbitmq()
        await self._connect(server, server.url)
        await self._queues.create_exchange()
        await self._queues.create(self.name, "nothing", arguments={})

    async def _connect(self, server, url):
        self._tail = Tail(server.url, self.name)
        self._queues = await self.enter_async_context(Queues(server.url, self.name))
        delete = commands.Queue.Delete(queue=self.name)
        self.push_async_callback(self._queues.ask, delete)
        proxy = RunProxy("127.0.0.1", urlsplit(url).port)
        self.proxy = await self.enter_async_context(proxy)
        self.settings = {
            "CDC_SINK": "rabbitmq",
            "CDC_RABBITMQ__URL": f"amqp://guest:guest@{proxy.address}",
            "CDC_RABBITMQ__EXCHANGE": self.name,
            "CDC_RABBITMQ__MAX_MESSAGE_BYTES": str(SIZE_LIMIT),
        }

    async def stored_position(self, database):
        return await position_in_table(database, self.name)

    async def create_topic(self, topic):
        await self._queues.bind(self.name, f"{topic}.*")

    async def accept_large_events(self):
        self.settings["CDC_RABBITMQ__MAX_MESSAGE_BYTES"] = str(_LARGE)

    async def subscribe(self, arguments=None):
        await self._tail.start(arguments or {})
        self.push_async_callback(self._tail.aclose)

    async def has_probe(self, number):
        return any(_is_probe(one, number) for one in self._tail.received)

    async def records(self):
        await self._tail.catch_up(PATIENCE_S)
        return [
            Record(
                one.routing_key.partition(".")[0],
                one.key.decode(),
                one.value,
                decoded(one.headers),
            )
            for one in self._tail.received
        ]


class Stream(Rabbitmq):
    create_topic = Broker.create_topic
    stored_position = Broker.stored_position

    async def open(self, servers):
        server = await servers.rabbitmq()
        await self._connect(server, server.stream_url)
        self.settings["CDC_RABBITMQ__STREAM"] = "true"

    async def subscribe(self):
        await super().subscribe({"x-stream-offset": "first"})


def _is_probe(record, number):
    return record.key in {"probe", b"probe"} and json.loads(record.value)["n"] == number


def decoded(headers):
    return {name: value.decode() for name, value in headers}


async def position_in_table(database, name):
    query = "SELECT position FROM walferry_position WHERE name = %s"
    return next(iter(await database.sql(query, name)), None)
