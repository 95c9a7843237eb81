"""Queues of a test, and what a consumer reads from them."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self

from pamqp import commands, frame
from pamqp.body import ContentBody
from pamqp.header import ContentHeader

from cdc.sinks.rabbitmq.address import parse_url
from cdc.sinks.rabbitmq.connection import connect
from tests.waiting import eventually

if TYPE_CHECKING:
    from cdc.local import LocalRabbitmq

_MARK = "end-"
_MOST_UNREAD = 1000
QUORUM = {"x-queue-type": "quorum"}
_LIMITS = {
    ("memory", True): "vm_memory_monitor:set_vm_memory_high_watermark(0.00001)",
    ("memory", False): "vm_memory_monitor:set_vm_memory_high_watermark(0.6)",
    ("disk", True): "rabbit_disk_monitor:set_disk_free_limit(1000000000000000)",
    ("disk", False): "rabbit_disk_monitor:set_disk_free_limit(1000000)",
}


def set_alarm(broker: LocalRabbitmq, resource: str, *, is_on: bool) -> None:
    """Make a broker low on memory or disk, or end that.

    All connections have been told when it returns; the command that sets the limit
    returns earlier.
    """
    limit = _LIMITS[resource, is_on]
    broker.control("eval", f"{limit}, rabbit_alarm:get_alarms().")


@dataclass(slots=True)
class Received:
    """A message as a consumer has it; the members are those of a record of Kafka."""

    routing_key: str
    properties: Any
    size: int
    value: bytes = b""

    @property
    def key(self) -> bytes | None:
        """The event's key."""
        key = self.properties.headers.get("cdc.key")
        return None if key is None else key.encode()

    @property
    def headers(self) -> list[tuple[str, bytes | None]]:
        """All headers, as bytes, without the number that a stream adds."""
        return [
            (name, None if value is None else value.encode())
            for name, value in self.properties.headers.items()
            if name != "x-stream-offset"
        ]


class Queues:
    """Makes an exchange and queues, and reads them.

    Args:
        url: of the broker.
        exchange: of this test alone.

    """

    def __init__(self, url: str, exchange: str) -> None:
        self._url = url
        self.exchange = exchange
        self.received: list[Received] = []

    async def __aenter__(self) -> Self:
        self._connection = await connect(parse_url(self._url))
        self._channel = await self._connection.open_channel()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self._connection.close()

    async def ask(self, command: Any) -> Any:
        """Ask the broker for anything."""
        return await self._connection.ask(self._channel, command)

    async def create_exchange(self, kind: str = "topic") -> None:
        """Make the exchange."""
        name = self.exchange
        await self.ask(
            commands.Exchange.Declare(exchange=name, exchange_type=kind, durable=True)
        )

    async def create(
        self, name: str, keys: str = "#", arguments: dict[str, Any] | None = None
    ) -> None:
        """Make a queue and bind it."""
        given: Any = QUORUM if arguments is None else arguments
        await self.ask(
            commands.Queue.Declare(queue=name, durable=True, arguments=given)
        )
        await self.bind(name, keys)

    async def bind(self, name: str, keys: str = "#") -> None:
        """Bind a queue."""
        await self.ask(
            commands.Queue.Bind(queue=name, exchange=self.exchange, routing_key=keys)
        )

    async def read(self, name: str, count: int) -> list[Received]:
        """Return so many messages, and see that there is no other."""
        found = await self.read_to_end(name, 30.0, least=count)
        assert len(found) == count
        return found

    async def read_to_end(
        self, name: str, deadline_s: float, *, least: int = 0
    ) -> list[Received]:
        """Return all that was ever read from the queue, and what is there now."""
        reader = await connect(parse_url(self._url))
        try:
            channel = await reader.open_channel()
            taking = _Reader(self.received)

            def take(found: Any) -> None:
                taking.take(found)
                if isinstance(found, commands.Basic.Deliver):
                    tag = found.delivery_tag or 0
                    if tag % (_MOST_UNREAD // 2) == 0:
                        reader.send(channel, commands.Basic.Ack(tag, multiple=True))

            reader.on_frame = take
            # Of a long queue, all at once would be on the way for longer than an answer
            # may take.
            await reader.ask(channel, commands.Basic.Qos(prefetch_count=_MOST_UNREAD))
            consume = commands.Basic.Consume(queue=name, consumer_tag="reader")
            await reader.ask(channel, consume)

            asking = await reader.open_channel()

            async def is_read() -> bool:
                declare = commands.Queue.Declare(queue=name, passive=True)
                left = (await reader.ask(asking, declare)).message_count
                return not left and len(self.received) >= least

            await eventually(is_read, deadline_s, what=f"{least} messages in {name}")
            # What was on its way has arrived when this is answered.
            await reader.ask(channel, commands.Basic.Cancel(consumer_tag="reader"))
            reader.send(channel, commands.Basic.Ack(0, multiple=True))
        finally:
            await reader.close()
        return list(self.received)


class Streams:
    """Reads streams as queues are read.

    Args:
        url: of the broker.

    """

    def __init__(self, url: str) -> None:
        self._url = url

    async def read(self, name: str, count: int) -> list[Received]:
        """Return so many messages, and see that there is no other."""
        found = await self.read_to_end(name, 30.0)
        assert len(found) == count
        return found

    async def read_to_end(self, name: str, deadline_s: float) -> list[Received]:
        """Return all that is there: all before a mark that is put behind it."""
        mark = f"{_MARK}{secrets.token_hex(8)}"
        received: list[Received] = []
        reader = await connect(parse_url(self._url))
        try:
            channel = await reader.open_channel()
            taking = _Reader(received)

            def take(found: Any) -> None:
                taking.take(found)
                if isinstance(found, commands.Basic.Deliver):
                    reader.send(channel, commands.Basic.Ack(found.delivery_tag or 0))

            reader.on_frame = take
            await reader.ask(channel, commands.Basic.Qos(prefetch_count=_MOST_UNREAD))
            consume = commands.Basic.Consume(
                queue=name, arguments={"x-stream-offset": "first"}
            )
            await reader.ask(channel, consume)
            reader.send(channel, commands.Basic.Publish(routing_key=name))
            properties = commands.Basic.Properties(message_id=mark)
            reader.write(frame.marshal(ContentHeader(0, 0, properties), channel))
            await eventually(
                lambda: any(
                    one.properties.message_id == mark for one in received[::-1]
                ),
                deadline_s,
                what=f"the end of stream {name}",
            )
        finally:
            await reader.close()
        return [
            one
            for one in received
            if not (one.properties.message_id or "").startswith(_MARK)
        ]


class Tail:
    """Keeps consuming a queue or a stream of up to 65,535 messages."""

    def __init__(self, url: str, name: str) -> None:
        self._url, self._name = url, name
        self._received: list[Received] = []

    async def start(self, arguments: dict[str, Any]) -> None:
        """Connect and subscribe."""
        link = self._connection = await connect(parse_url(self._url))
        self._channel = await link.open_channel()
        link.on_frame = _Reader(self._received).take
        await link.ask(self._channel, commands.Basic.Qos(prefetch_count=65_535))
        consume = commands.Basic.Consume(queue=self._name, arguments=arguments)
        await link.ask(self._channel, consume)

    async def aclose(self) -> None:
        """Disconnect."""
        await self._connection.close()

    @property
    def received(self) -> list[Received]:
        """The messages that have arrived completely."""
        return [one for one in self._received if 0 < one.size == len(one.value)]

    async def catch_up(self, deadline_s: float) -> None:
        """Wait for all that the broker has now."""
        mark, seen = f"{_MARK}{secrets.token_hex(8)}", len(self._received)
        link, properties = self._connection, commands.Basic.Properties(message_id=mark)
        link.send(self._channel, commands.Basic.Publish(routing_key=self._name))
        link.write(frame.marshal(ContentHeader(0, 0, properties), self._channel))

        def has_mark() -> bool:
            return mark in [one.properties.message_id for one in self._received[seen:]]

        await eventually(has_mark, deadline_s, what=f"the end of {self._name}")


class _Reader:
    def __init__(self, received: list[Received]) -> None:
        self._received = received
        self._key = ""

    def take(self, found: Any) -> None:
        match found:
            case commands.Basic.Deliver():
                self._key = found.routing_key or ""
            case ContentHeader():
                # The broker's own: a reader has left just as it was to get the message.
                (found.properties.headers or {}).pop("x-delivery-count", None)
                one = Received(self._key, found.properties, found.body_size)
                self._received.append(one)
            case ContentBody():
                self._received[-1].value += found.value
