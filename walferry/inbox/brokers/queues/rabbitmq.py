"""Receives from a RabbitMQ queue, with pika or aio-pika.

Two consumers of a queue would split a key's events, so an instance subscribes only
while the queue has no other. It leaves by closing its connection: the broker then
requeues the unacknowledged messages, in order, before another consumer gets any. After
a nack or a cancelled subscription, a later message could overtake them.

A quorum queue that is slow to answer is reported with no messages and no consumers, as
an empty and free one is. An instance therefore subscribes only once there is a message.
"""

import logging
import os
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from itertools import cycle
from math import inf
from time import monotonic
from typing import Any, Final, Protocol
from urllib.parse import urlencode, urlsplit

from walferry.errors import UsageError
from walferry.inbox.brokers.queues.receiver import Deliveries, QueueReceiver
lazy from walferry.inbox.message import Message

# The same for every instance, so that a successor takes all returned messages at once.
# If it took some and returned them too, a quorum queue would put them behind the rest.
_PREFETCH: Final = 500
_NO_TAG: Final = 0  # a channel's tags begin at 1
# A quorum queue adds these headers when it delivers a message again.
_COUNTERS: Final = {"x-delivery-count", "x-acquired-count"}
# A policy can set any limit, also over the queue's own -1, and AMQP does not reveal it.
# Not lower: storing is slow, and one rolling deploy can return a message twice.
_MANY_DELIVERIES: Final = 3
_CHECK_EVERY_S: Final = 5.0
_CHECK_EMPTY_EVERY_S: Final = 0.2
_log: Final = logging.getLogger("walferry.inbox")


class Channel(Protocol):
    """A connection with one channel, for one queue. Its receipts are delivery tags."""

    last_headers: Mapping[str, object]
    """Those of the last delivery, with their AMQP types."""

    async def open(self, url: str) -> None: ...

    async def count(self) -> tuple[int, int]:
        """Return the numbers of the queue's ready messages and of its consumers."""

    async def subscribe(self, prefetch: int) -> None: ...

    async def get(self, timeout_s: float) -> Deliveries:
        """Return what has arrived, waiting only for the first message."""

    def require_open(self) -> None:
        """Raise the client's error if the channel or its subscription has ended."""

    async def acknowledge(self, tag: int, *, multiple: bool) -> None: ...

    async def close(self) -> None:
        """Close without cancelling the subscription; raise nothing."""


class RabbitReceiver(QueueReceiver):
    """Stands by while the queue has another consumer."""

    def __init__(
        self,
        url: str,
        queue: str,
        cafile: str | os.PathLike[str] | None,
        *,
        is_async: bool,
    ) -> None:
        library = "aio_pika" if is_async else "pika"
        if not find_spec(library):
            raise UsageError(
                f"RabbitQueue needs {library} with this kind of database: pip install"
                f" {library.replace('_', '-')}"
            )
        self._client = import_module(f"walferry.inbox.brokers.queues.with_{library}")
        super().__init__(queue, self._client.ERRORS, is_async=is_async)
        urls = node_urls(url)
        self._urls = cycle([_with_ca(one, cafile) for one in urls] if cafile else urls)
        self._channel: Channel | None = None
        self._is_subscribed = self._has_reported_other = False
        self._check_at = -inf

    async def _receive(self, limit: int, timeout_s: float) -> Deliveries:  # noqa: ARG002
        if self._channel is None:
            self._channel = self._client.Channel(self._name)
            await self._channel.open(next(self._urls))
        channel = self._channel
        if monotonic() >= self._check_at:
            await self._subscribe_alone(channel)
        if not self._is_subscribed:
            await self._sleep(timeout_s)
            return []
        deliveries = await channel.get(timeout_s)
        # The relay sends only text, so a forwarded header of this name is no integer.
        if isinstance(channel.last_headers.get("x-stream-offset"), int):
            raise UsageError(
                f"{self._name!r} is a stream, and RabbitMQ does not remember a"
                " consumer's place in it: use a quorum queue"
            )
        return self._without_copies(deliveries)

    def may_drop(self, message: Message) -> bool:
        count = message.header("x-delivery-count") or ""
        return count.isdecimal() and int(count) >= _MANY_DELIVERIES

    def _without_copies(self, deliveries: Deliveries) -> Deliveries:
        """Give a message from a lost channel its copy's tag, and drop that copy."""
        if not deliveries or _NO_TAG not in self._receipts.values():
            return deliveries
        untagged = {
            _content(self._unfinished[identity]): identity
            for identity, tag in self._receipts.items()
            if tag == _NO_TAG
        }
        others = []
        for message, tag in deliveries:
            if (identity := untagged.pop(_content(message), None)) is None:
                others.append((message, tag))
            else:
                self._receipts[identity] = tag
        return others

    async def _subscribe_alone(self, channel: Channel) -> None:
        """Subscribe if nobody else has, or check that the subscription still exists."""
        messages, consumers = await channel.count()
        if not (messages or consumers):
            self._standing_by = None
            wait_s = _CHECK_EVERY_S if self._is_subscribed else _CHECK_EMPTY_EVERY_S
            self._check_at = monotonic() + wait_s
            return
        if not (consumers or self._is_subscribed):
            await channel.subscribe(_PREFETCH)
            self._is_subscribed = True
            _, consumers = await channel.count()
            if consumers > 1:  # another instance was as quick
                await self._reset()
        elif not consumers:
            await self._reset()
        self._report(has_other=consumers > self._is_subscribed)
        if self._is_subscribed:
            self._check_at = monotonic() + _CHECK_EVERY_S
        else:
            self._retry_later()

    def _report(self, *, has_other: bool) -> None:
        if has_other and not self._has_reported_other:
            _log.warning(
                "queue %r has a second consumer, which reorders a key's events unless"
                " the queue has a single active consumer"
                if self._is_subscribed
                else "standing by: queue %r has another consumer; the order is certain"
                " only if the queue has a single active consumer",
                self._name,
            )
        elif self._has_reported_other and not has_other and self._is_subscribed:
            _log.warning("this is now the only consumer of queue %r", self._name)
        self._has_reported_other = has_other
        is_standby = has_other and not self._is_subscribed
        self._standing_by = "the queue has another consumer" if is_standby else None

    async def _acknowledge(self, receipts: Sequence[Any]) -> None:
        if not self._channel:  # the broker has requeued them
            return
        unfinished = min(set(self._receipts.values()) - {_NO_TAG}, default=inf)
        if earlier := [tag for tag in receipts if _NO_TAG < tag < unfinished]:
            await self._channel.acknowledge(max(earlier), multiple=True)
        for tag in receipts:
            if tag > unfinished:
                await self._channel.acknowledge(tag, multiple=False)

    async def _keep_alive(self, receipts: Sequence[Any]) -> None:  # noqa: ARG002
        if self._channel:
            self._channel.require_open()

    async def _reset(self) -> None:
        # On a new channel, the old tags would name other messages.
        self._receipts = dict.fromkeys(self._receipts, _NO_TAG)
        self._finished = []
        channel, self._channel, self._is_subscribed = self._channel, None, False
        self._check_at = -inf
        if channel:
            await channel.close()

    async def _close(self, receipts: Sequence[Any]) -> None:  # noqa: ARG002
        await self._reset()


def _content(message: Message) -> tuple[object, ...]:
    """Return what all deliveries of a message have in common."""
    headers = frozenset(pair for pair in message.headers if pair[0] not in _COUNTERS)
    return message.topic, message.value, headers


def node_urls(url: str) -> list[str]:
    """Return a URL for each host of a comma-separated list, with all its options."""
    with suppress(ValueError):  # its text could quote a part of the password
        parts = urlsplit(str(url).strip())
        login, at, hosts = parts.netloc.rpartition("@")
        path = "/" if parts.path in {"", "//"} else parts.path  # Celery writes //
        nodes = [
            parts._replace(netloc=login + at + host.strip(), path=path)
            for host in hosts.split(",")
        ]
        has_addresses = all(node.hostname and node.port != 0 for node in nodes)
        if has_addresses and parts.scheme in {"amqp", "amqps"}:
            return [node.geturl() for node in nodes]
    raise UsageError(
        "RabbitQueue needs a URL such as amqp://user:password@host:5672/vhost, with any"
        " special characters in the password percent-encoded"
    )


def _with_ca(url: str, cafile: str | os.PathLike[str]) -> str:
    """Add the option that both channels understand."""
    parts = urlsplit(url)
    if parts.scheme != "amqps":
        raise UsageError(
            "RabbitQueue has a cafile, so its URL must begin with amqps://"
        )
    path = os.fspath(cafile)
    try:
        ssl.create_default_context(cafile=path)
    except OSError as error:
        raise UsageError(
            f"RabbitQueue cannot load the PEM certificates in {path!r}: {error}"
        ) from None
    options = filter(None, [parts.query, urlencode({"cafile": path})])
    return parts._replace(query="&".join(options)).geturl()
