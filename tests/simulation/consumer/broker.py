"""A broker with one ordered backlog, which records how the loop uses it."""

import asyncio
import time
from collections import deque
from contextlib import suppress
from dataclasses import replace

from walferry.inbox.brokers.receiver import Receiver
from walferry.inbox.status import SourceStatus

TOPIC = "orders"
_REQUEST_S = 0.0002


class Broker(Receiver):
    """Like Kafka, it delivers one more message to a keep-alive that does not wait."""

    error = None

    def __init__(self):
        super().__init__()
        self.backlog, self.contacts = deque(), []
        self.acknowledged = {}  # event id: time
        self.most_unfinished = 0
        self._has_messages = asyncio.Event()
        self._is_rebalancing = False

    def send(self, message):
        self.backlog.append(message)
        self._has_messages.set()

    def rebalance(self):
        self._is_rebalancing = True

    def status(self):
        return [SourceStatus(TOPIC, "consuming")]

    def source_of(self, topic):
        return topic

    def topics(self):
        return {TOPIC}

    async def receive(self, limit, timeout_s):
        self.contacts.append(time.monotonic())
        if self._is_rebalancing:
            self._is_rebalancing, held = False, [*self._unfinished.values()]
            self._revoke(held)
            self.backlog.extendleft(map(replace, reversed(held)))
        await asyncio.sleep(_REQUEST_S)
        if self._paused or not limit:
            await asyncio.sleep(timeout_s)
            return
        if timeout_s and not self.backlog:
            self._has_messages.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._has_messages.wait()
        for _ in range(min(limit, len(self.backlog))):
            self._add(self.backlog.popleft())
        self.most_unfinished = max(self.most_unfinished, len(self._unfinished))

    async def keep_alive(self, wait_s):
        await self.receive(0 if wait_s else 1, wait_s)

    def _note_finished(self, message):
        self.acknowledged.setdefault(message.id, time.monotonic())

    async def acknowledge(self):
        pass

    async def close(self):
        pass
