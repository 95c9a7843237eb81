"""The channel of ``rabbitmq.py`` on aio-pika."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any, Final

import aio_pika
from aio_pika.exceptions import CONNECTION_EXCEPTIONS, ChannelInvalidStateError

from walferry.inbox.brokers.queues.receiver import CLOSE_TIMEOUT_S, Deliveries
from walferry.inbox.message import read

ERRORS: Final = CONNECTION_EXCEPTIONS


class Channel:
    """Not a robust connection, which would subscribe again beside another consumer."""

    def __init__(self, queue: str) -> None:
        self._name = queue
        self._connection: Any = None
        self._channel: Any = None
        self._underlay: Any = None
        self._tag: str | None = None
        self._arrived: Deliveries = []
        self.last_headers: dict[str, object] = {}
        self._has_arrived = asyncio.Event()

    async def open(self, url: str) -> None:
        self._connection = aio_pika.Connection(aio_pika.connection.make_url(url))
        await _request(self._connection.connect())
        self._channel = await _request(self._connection.channel())
        self._underlay = await self._channel.get_underlay_channel()

    async def count(self) -> tuple[int, int]:
        queue = await _request(self._channel.get_queue(self._name))
        found = queue.declaration_result
        return found.message_count, found.consumer_count

    async def subscribe(self, prefetch: int) -> None:
        await _request(self._channel.set_qos(prefetch_count=prefetch))
        queue = await self._channel.get_queue(self._name, ensure=False)
        self._tag = await _request(queue.consume(self._on_message))

    async def _on_message(self, message: Any) -> None:
        self.last_headers = message.headers or {}
        self._arrived.append((read(message), message.delivery_tag))
        self._has_arrived.set()

    async def get(self, timeout_s: float) -> Deliveries:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._has_arrived.wait()
        self.require_open()
        self._has_arrived.clear()
        arrived, self._arrived = self._arrived, []
        return arrived

    def require_open(self) -> None:
        if self._channel.is_closed:
            raise ChannelInvalidStateError("the broker has closed the channel")
        # aiormq removes the tag on the broker's notice. Only its newest releases also
        # have a callback for that.
        if self._tag and self._tag not in self._underlay.consumers:
            raise ChannelInvalidStateError("the broker has cancelled the subscription")

    async def acknowledge(self, tag: int, *, multiple: bool) -> None:
        self.require_open()
        await _request(self._underlay.basic_ack(tag, multiple=multiple))

    async def close(self) -> None:
        with suppress(*ERRORS):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                if self._connection:
                    await _request(self._connection.close())


async def _request(call: Awaitable[Any]) -> Any:
    """Await a call. aio-pika cancels those that are pending when a channel closes."""
    try:
        return await call
    except asyncio.CancelledError:
        if (task := asyncio.current_task()) and task.cancelling():
            raise
        raise ChannelInvalidStateError("the connection was closed") from None
