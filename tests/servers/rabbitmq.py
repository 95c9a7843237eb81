"""Declares a test's RabbitMQ queues, and consumes from queues and streams."""

import secrets
from dataclasses import dataclass
from typing import Any, Self

from pamqp import commands, frame
from pamqp.body import ContentBody
from pamqp.header import ContentHeader

from cdc.sinks.rabbitmq.address import parse_url
from cdc.sinks.rabbitmq.connection import connect
from tests.waiting import eventually
lazy from cdc.local import LocalRabbitmq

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
    """Raise or clear a broker's memory or disk alarm.

    Returns once all connections have been notified, which is later than the command
    that sets the limit returns.
    """
    limit = _LIMITS[resource, is_on]
    broker.control("eval", f"{limit}, rabbit_alarm:get_alarms().")


@dataclass(slots=True)
class Received:
    """A consumed message, with the same attributes as a Kafka record."""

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
        """All headers as bytes, except the offset that a stream adds."""
        return [
            (name, None if value is None else value.encode())
            for name, value in self.properties.headers.items()
            if name != "x-stream-offset"
        ]


class Queues:
    """Declares an exchange and queues, and reads them.

    Args:
        url: the broker's URL.
        exchange: a name that is unique to this test.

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
        """Send any AMQP method, and return the broker's reply."""
        return await self._connection.ask(self._channel, command)

    async def create_exchange(self, kind: str = "topic") -> None:
        name = self.exchange
        await self.ask(
            commands.Exchange.Declare(exchange=name, exchange_type=kind, durable=True)
        )

    async def create(
        self, name: str, keys: str = "#", arguments: dict[str, Any] | None = None
    ) -> None:
        """Declare a queue and bind it."""
        given: Any = QUORUM if arguments is None else arguments
        await self.ask(
            commands.Queue.Declare(queue=name, durable=True, arguments=given)
        )
        await self.bind(name, keys)

    async def bind(self, name: str, keys: str = "#") -> None:
        await self.ask(
            commands.Queue.Bind(queue=name, exchange=self.exchange, routing_key=keys)
        )

    async def read(self, name: str, count: int) -> list[Received]:
        """Wait for a number of messages, and assert that there are no more."""
        found = await self.read_to_end(name, 30.0, least=count)
        assert len(found) == count
        return found

    async def read_to_end(
        self, name: str, deadline_s: float, *, least: int = 0
    ) -> list[Received]:
        """Drain the queue, and return all messages that were ever read from it."""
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
            # Without a prefetch limit, a long queue would delay replies past their
            # timeout.
            await reader.ask(channel, commands.Basic.Qos(prefetch_count=_MOST_UNREAD))
            consume = commands.Basic.Consume(queue=name, consumer_tag="reader")
            await reader.ask(channel, consume)

            asking = await reader.open_channel()

            async def is_read() -> bool:
                declare = commands.Queue.Declare(queue=name, passive=True)
                left = (await reader.ask(asking, declare)).message_count
                return not left and len(self.received) >= least

            await eventually(is_read, deadline_s, what=f"{least} messages in {name}")
            # Messages in flight arrive before the reply to this.
            await reader.ask(channel, commands.Basic.Cancel(consumer_tag="reader"))
            reader.send(channel, commands.Basic.Ack(0, multiple=True))
        finally:
            await reader.close()
        return list(self.received)


class Streams:
    """Reads streams through the same interface as ``Queues``."""

    def __init__(self, url: str) -> None:
        self._url = url

    async def read(self, name: str, count: int) -> list[Received]:
        """Wait for a number of messages, and assert that there are no more."""
        found = await self.read_to_end(name, 30.0)
        assert len(found) == count
        return found

    async def read_to_end(self, name: str, deadline_s: float) -> list[Received]:
        """Append a marker to the stream, and return all messages before it."""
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
            # Without confirms, a change of the stream's leader can lose the marker.
            await reader.ask(channel, commands.Confirm.Select())
            # While a node is frozen, subscribing can outlast the time limit of `ask`.
            # The marker's arrival confirms the subscription instead.
            consume = commands.Basic.Consume(
                queue=name, nowait=True, arguments={"x-stream-offset": "first"}
            )
            reader.send(channel, consume)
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
        await self._connection.close()

    @property
    def received(self) -> list[Received]:
        """The messages that have arrived completely."""
        return [one for one in self._received if 0 < one.size == len(one.value)]

    async def catch_up(self, deadline_s: float) -> None:
        """Wait until everything that the broker now holds has been received."""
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
                # The broker adds this header if a consumer disconnected just before a
                # delivery.
                (found.properties.headers or {}).pop("x-delivery-count", None)
                one = Received(self._key, found.properties, found.body_size)
                self._received.append(one)
            case ContentBody():
                self._received[-1].value += found.value
