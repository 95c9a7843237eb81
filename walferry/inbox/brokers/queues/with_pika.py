"""The channel of ``rabbitmq.py`` on pika.

pika's I/O loop runs in a thread, so that heartbeats go on during a slow handler, and
each request has a time limit. ``BlockingConnection`` has neither, and is deprecated.
"""

import logging
import ssl
import threading
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Final
from urllib.parse import parse_qsl

import pika
from pika.exceptions import AMQPError, ConsumerCancelled

from walferry.inbox.brokers.queues.receiver import (
    CLOSE_TIMEOUT_S,
    REQUEST_TIMEOUT_S,
    Deliveries,
)
from walferry.inbox.message import read

ERRORS: Final = (AMQPError,)
_NO_SUCH_QUEUE: Final = "walferry: a consumer closes its channel (this is no error)"


class _Thread(threading.Thread):
    is_closing = False


def _is_worth_logging(_record: logging.LogRecord) -> bool:
    """Drop pika's error for each delivery on a channel that we are abandoning."""
    thread = threading.current_thread()
    return not (isinstance(thread, _Thread) and thread.is_closing)


logging.getLogger("pika.connection").addFilter(_is_worth_logging)
logging.getLogger("pika.channel").addFilter(_is_worth_logging)


class Channel:
    """Only the thread calls pika. Its requests take a callback for their reply."""

    def __init__(self, queue: str) -> None:
        self._queue = queue
        self._connection: Any = None
        self._channel: Any = None
        self._arrived = SimpleQueue[tuple[Any, ...]]()
        self.last_headers: dict[str, object] = {}
        self._closed_by = Future[BaseException]()
        self._thread = _Thread(
            target=self._run, name="walferry inbox pika", daemon=True
        )

    async def open(self, url: str) -> None:
        connected = Future[Any]()
        self._connection = pika.SelectConnection(
            _parameters(url),
            on_open_callback=connected.set_result,
            on_open_error_callback=self._on_disconnect,
            on_close_callback=self._on_disconnect,
        )
        self._thread.start()
        self._wait_for(connected, REQUEST_TIMEOUT_S)
        self._channel = self._request(self._open_channel)

    def _run(self) -> None:
        try:
            self._connection.ioloop.start()
        except Exception as error:  # noqa: BLE001 - the next request raises it
            self._on_close(None, error)
        finally:
            self._connection.ioloop.close()

    def _open_channel(self, reply: Callable[[Any], None]) -> None:
        channel = self._connection.channel(on_open_callback=reply)
        channel.add_on_close_callback(self._on_close)
        channel.add_on_cancel_callback(self._on_cancel)

    def _on_cancel(self, _frame: Any) -> None:
        self._thread.is_closing = True
        self._on_close(None, ConsumerCancelled())

    def _on_close(self, _closed: Any, reason: BaseException) -> None:
        if not self._closed_by.done():
            self._closed_by.set_result(reason)

    def _on_disconnect(self, connection: Any, reason: BaseException) -> None:
        self._on_close(connection, reason)
        connection.ioloop.stop()

    async def count(self) -> tuple[int, int]:
        found = self._look_up(self._queue, REQUEST_TIMEOUT_S)
        return found.message_count, found.consumer_count

    def _look_up(self, queue: str, timeout_s: float) -> Any:
        declare = self._channel.queue_declare
        return self._request(
            lambda reply: declare(queue, passive=True, callback=reply), timeout_s
        ).method

    async def subscribe(self, prefetch: int) -> None:
        limit, consume = self._channel.basic_qos, self._channel.basic_consume
        self._request(lambda reply: limit(prefetch_count=prefetch, callback=reply))
        self._request(lambda reply: consume(self._queue, self._note, callback=reply))

    def _note(self, _channel: Any, *message: Any) -> None:
        self._arrived.put(message)

    async def get(self, timeout_s: float) -> Deliveries:
        self.require_open()
        deliveries: Deliveries = []
        with suppress(Empty):
            while True:
                message = self._arrived.get(timeout=0 if deliveries else timeout_s)
                self.last_headers = message[1].headers or {}
                deliveries.append((read(message), message[0].delivery_tag))
        return deliveries

    def require_open(self) -> None:
        if self._closed_by.done():
            reason = self._closed_by.result()
            raise reason if isinstance(reason, AMQPError) else AMQPError(repr(reason))

    async def acknowledge(self, tag: int, *, multiple: bool) -> None:
        self._request(
            lambda reply: reply(self._channel.basic_ack(tag, multiple=multiple))
        )

    async def close(self) -> None:
        if not self._thread.is_alive():
            return
        self._thread.is_closing = True
        # pika always cancels the subscription before it closes a channel. After an
        # error, the broker closes the channel without that.
        if self._channel and self._channel.consumer_tags:
            with suppress(AMQPError, TimeoutError):
                self._look_up(_NO_SUCH_QUEUE, CLOSE_TIMEOUT_S)
        self._call_soon(lambda _: self._connection.close(), Future())
        # With a silent broker, the thread ends once it misses the heartbeats.
        self._thread.join(CLOSE_TIMEOUT_S)

    def _request(
        self, send: Callable[[Any], object], timeout_s: float = REQUEST_TIMEOUT_S
    ) -> Any:
        self.require_open()
        reply = Future[Any]()
        self._call_soon(send, reply)
        return self._wait_for(reply, timeout_s)

    def _call_soon(self, send: Callable[[Any], object], reply: Future[Any]) -> None:
        def call() -> None:
            try:
                send(reply.set_result)
            except AMQPError as error:
                reply.set_exception(error)

        self._connection.ioloop.add_callback_threadsafe(call)

    def _wait_for(self, reply: Future[Any], timeout_s: float) -> Any:
        wait([reply, self._closed_by], timeout_s, FIRST_COMPLETED)
        self.require_open()
        return reply.result(0)


def _parameters(url: str) -> Any:
    """Read a URL, including aio-pika's option ``cafile``, which pika lacks."""
    address, _, query = url.partition("?")
    options = query.split("&")
    others = [one for one in options if not one.startswith("cafile=")]
    parameters = pika.URLParameters(f"{address}?{'&'.join(others)}")
    if (tls := parameters.ssl_options) and others != options:
        cafile = dict(parse_qsl(query)).get("cafile")
        if "ssl_options=" in query:  # which may hold a client certificate
            tls.context.load_verify_locations(cafile)
        else:
            tls.context = ssl.create_default_context(cafile=cafile)
    return parameters
