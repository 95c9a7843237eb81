"""A FIFO queue for each topic, behind a gateway that can inject AWS's failures."""

import asyncio
import os
import time
from contextlib import closing

from cdc.demo.queues import create_queue
from cdc.local.aws import aws_environment
from tests.servers.aws import QueueReader, SqsGateway
from tests.system.application import SIZE_LIMIT
from tests.system.brokers import Broker, decoded, position_in_table
from tests.system.oracle import Record
from tests.system.servers import RunProxy
from tests.system.waiting import Violation

_DEDUPLICATION_S = 300


class SqsQueues(Broker):
    async def open(self, servers):
        server = await servers.sqs()
        os.environ.update(aws_environment(server.url))
        self._client = self.enter_context(closing(server.client("sqs")))
        self._readers, self._records, self._batches_read = [], [], 0
        self._opened_at = time.monotonic()
        self.gateway = await self.enter_async_context(
            SqsGateway(server.url).listening()
        )
        self.gateway.size_limit = SIZE_LIMIT
        proxy = RunProxy("127.0.0.1", self.gateway.port)
        self.proxy = await self.enter_async_context(proxy)
        self.settings = aws_environment(f"http://{proxy.address}") | {
            "CDC_SINK": "sqs",
            "CDC_OUTBOX__TOPIC": "{aggregatetype}",
            "CDC_SQS__QUEUE": f"{self.name}-{{topic}}.fifo",
            # Low enough that counting a passing failure against an event would lose it.
            "CDC_SQS__MAX_ATTEMPTS": "2",
        }

    async def create_topic(self, topic):
        name = f"{self.name}-{topic}.fifo"
        url = await asyncio.to_thread(create_queue, self._client, name)
        if all(reader.url != url for reader in self._readers):
            self._readers.append(QueueReader(self._client, url))
            self.callback(self._client.delete_queue, QueueUrl=url)
            self._batches_read = -1  # the relay may have found the queue already

    async def accept_large_events(self):
        self.gateway.size_limit = 1 << 20

    async def stored_position(self, database):
        return await position_in_table(database, self.name)

    async def records(self):
        if (batches := len(self.gateway.batches)) != self._batches_read:
            self._records = [
                Record(got.topic, got.key.decode(), got.value, decoded(got.headers))
                for reader in self._readers
                for got in await reader.messages()
            ]
            self._batches_read = batches
            self._require_deduplication()
        return list(self._records)

    def _require_deduplication(self):
        """Be stricter than the oracle, which allows a resend after a crash."""
        names = ("cdc.position", "cdc.xid", "cdc.replay")
        sends = [(got.number, *map(got.headers.get, names)) for got in self._records]
        is_remembered = time.monotonic() - self._opened_at < _DEDUPLICATION_S
        if is_remembered and len(set(sends)) < len(sends):
            repeated = max(sends, key=sends.count)
            raise Violation("not deduplicated", repeated)
