"""The services that receive the events. ``settings`` point a relay at one."""

import asyncio
import contextlib
import json
import time
from typing import NamedTuple

from aiohttp import web

from tests.servers.kafka import Topics
from tests.servers.kafka_log import TopicLog
from tests.servers.receiver import Receiver

TOPIC_RETENTION_S = 10


class Record(NamedTuple):
    id: str
    order: int
    version: int
    at: float
    """When it reached the HTTP endpoint; 0 with Kafka."""


class KafkaConsumer(contextlib.AsyncExitStack):
    is_exactly_once = True

    def __init__(self, servers, topic, replicas=1):
        super().__init__()
        self.topic = topic
        self._servers, self._replicas = servers, replicas
        self.settings = {
            "CDC_KAFKA__BOOTSTRAP_SERVERS": servers,
            "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
            "CDC_KAFKA__PARKED_TOPIC": f"{topic}.parked",
        }

    async def open(self):
        topics = Topics(self._servers, self.topic, replicas=self._replicas)
        self.topics = await self.enter_async_context(topics)
        await self.topics.create(self.topic, partitions=2)
        self._log = await self.enter_async_context(TopicLog(self._servers, self.topic))

    async def records(self):
        """Return all that was ever in the topic."""
        return [
            Record(one.event_id, **json.loads(one.value), at=0)
            for one in await self._log.read()
            if one.event_id
        ]

    async def expire(self, ids):
        """Delete the oldest records, as the broker would at its next check."""
        log = await self._log.read()
        await self.enter_async_context(self._following())
        await self.topics.configure(self.topic, retention_ms=TOPIC_RETENTION_S * 1000)
        ends = {one.partition: one.offset + 1 for one in log if one.event_id in ids}
        for partition, end in ends.items():
            await self.topics.delete_records(self.topic, partition, end)

    @contextlib.asynccontextmanager
    async def _following(self):
        """Keep reading, in case an external broker deletes records by itself."""
        is_open = True

        async def follow():
            while is_open:
                await self._log.read()
                await asyncio.sleep(1)

        task = asyncio.create_task(follow())
        try:
            yield
        finally:
            is_open = False
            await task


class HttpConsumer(contextlib.AsyncExitStack):
    """A sink that the relay cannot read back, with its position in the database."""

    is_exactly_once = False

    def __init__(self, topic):
        super().__init__()
        self.topic = topic
        self.is_down = False
        self._records = []

    async def open(self):
        receiver = await self.enter_async_context(Receiver().listening())
        receiver.respond = self._respond
        self.settings = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}

    async def records(self):
        return list(self._records)

    async def expire(self, ids):
        """An endpoint keeps nothing for the relay anyway."""

    async def _respond(self, seen):
        if self.is_down:
            return web.Response(status=503)
        fields = json.loads(seen.body)
        self._records.append(
            Record(seen.headers["webhook-id"], **fields, at=time.time())
        )
        return None
