"""Sends a Produce request, versions 3 to 8, on one of aiokafka's connections.

The library's generic encoder copies every record batch eight times, and together with
the decoder it dominates the cost of a small request. This relies on the same private
parts of the connection as ``AIOKafkaConnection.send``; the dependency is pinned
accordingly.
"""

from __future__ import annotations

import asyncio
import struct
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aiokafka.conn import CloseReason
from aiokafka.errors import (
    IncompatibleBrokerVersion,
    KafkaConnectionError,
    RequestTimedOutError,
)
from aiokafka.protocol import produce

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from io import BytesIO

    Topics = Mapping[str, Sequence[tuple[int, bytearray]]]

_API_KEY: Final = 0
_OLDEST, _NEWEST = 3, 8
_ALL_REPLICAS: Final = -1
_NULL: Final = -1
_LONGEST_THROTTLE_S: Final = 600.0
_JOINED_BYTES: Final = 64 << 10
"""Smaller requests are written as one buffer, which is cheaper than many."""

_INT16, _INT32 = struct.Struct("!h"), struct.Struct("!i")
_PARTITION: Final = struct.Struct("!ihqqqih")


class Response(NamedTuple):
    """A Produce response, with the same fields as aiokafka's ``ProduceResponse_v8``."""

    topics: list[tuple[str, list[tuple[Any, ...]]]]
    throttle_time_ms: int

    @classmethod
    def decode(cls, data: BytesIO) -> Any:
        """Decode a Produce v8 response; use aiokafka if it has error details."""
        start, read, topics = data.tell(), data.read, []
        for _ in range(*_INT32.unpack(read(4))):
            name = read(*_INT16.unpack(read(2))).decode()
            partitions = []
            for _ in range(*_INT32.unpack(read(4))):
                *fields, errors, message = _PARTITION.unpack(read(_PARTITION.size))
                if errors or message != _NULL:
                    data.seek(start)
                    return produce.ProduceResponse_v8.decode(data)
                partitions.append((*fields, [], None))
            topics.append((name, partitions))
        return cls(topics, *_INT32.unpack(read(4)))


class _Header(NamedTuple):
    correlation_id: int


class _Pending(NamedTuple):
    """Tells aiokafka how to parse the response to a request that we encoded ourselves.

    aiokafka's connection keeps this object in place of one of its own request objects.
    """

    RESPONSE_TYPE: Any
    sent_at: float

    @staticmethod
    def parse_response_header(data: BytesIO) -> _Header:
        return _Header(*_INT32.unpack(data.read(4)))


_RESPONSES: Final[dict[int, Any]] = {_NEWEST: Response} | {
    version: getattr(produce, f"ProduceResponse_v{version}")
    for version in range(_OLDEST, _NEWEST)
}


def encode(
    topics: Topics, version: int, correlation_id: int, client_id: str, timeout_ms: int
) -> list[bytes | bytearray]:
    """Encode a Produce request, with its size prefix, as a list of buffers.

    A small request is joined into one buffer. In a large one, the record batches are
    not copied.
    """
    parts: list[bytes | bytearray] = [
        struct.pack("!hhi", _API_KEY, version, correlation_id),
        _string(client_id),
        struct.pack("!hhii", _NULL, _ALL_REPLICAS, timeout_ms, len(topics)),
    ]
    for name, batches in topics.items():
        parts.append(_string(name) + _INT32.pack(len(batches)))
        for partition, data in batches:
            parts += struct.pack("!ii", partition, len(data)), data
    size = sum(map(len, parts))
    parts.insert(0, _INT32.pack(size))
    return [b"".join(parts)] if size <= _JOINED_BYTES else parts


def _string(text: str) -> bytes:
    data = text.encode()
    return _INT16.pack(len(data)) + data


def throttle_of(response: object) -> float:
    """Return how many seconds a Kafka response asks the client to pause.

    The result is at most ``_LONGEST_THROTTLE_S``.
    """
    return min(getattr(response, "throttle_time_ms", 0) / 1000, _LONGEST_THROTTLE_S)


class ProduceRequests:
    """Writes the Produce requests of one connection, and closes it if one times out.

    A broker handles a connection's requests one at a time, so ``limit_s`` counts from
    the response to the previous one, and excludes that response's throttle time. Only
    the oldest request can be overdue, so one timer serves them all.
    """

    def __init__(self, connection: Any, limit_s: float) -> None:
        lowest, highest = connection._versions.get(_API_KEY, (0, 0))  # noqa: SLF001
        self._version = min(highest, _NEWEST)
        if self._version < max(lowest, _OLDEST):
            raise IncompatibleBrokerVersion(
                f"the broker supports Produce versions {lowest} to {highest},"
                f" walferry {_OLDEST} to {_NEWEST}"
            )
        self.connection = connection
        self._limit_s = limit_s
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._throttled_until = 0.0

    def send(self, topics: Topics) -> asyncio.Future[Any]:
        """Write a request, and return the future of its response."""
        connection, version, limit_s = self.connection, self._version, self._limit_s
        number, client_id = connection._next_correlation_id(), connection._client_id  # noqa: SLF001
        request = encode(topics, version, number, client_id, int(limit_s * 1000))
        try:
            connection._writer.writelines(request)  # noqa: SLF001
        except (OSError, RuntimeError) as exc:  # the latter from uvloop, once closed
            connection.close(reason=CloseReason.CONNECTION_BROKEN)
            where = f"{connection.host}:{connection.port}"
            raise KafkaConnectionError(f"Connection at {where} broken: {exc}") from exc
        response = self._loop.create_future()
        pending = _Pending(_RESPONSES[version], time.monotonic())
        connection._requests.append((number, pending, response))  # noqa: SLF001
        if self._timer is None:
            self._timer = self._loop.call_later(limit_s, self._check_oldest)
        return response

    def throttled(self, wait_s: float) -> None:
        """Note that the broker will ignore the connection for this long."""
        self._throttled_until = time.monotonic() + wait_s

    def _check_oldest(self) -> None:
        self._timer, connection = None, self.connection
        for _, request, response in connection._requests:  # noqa: SLF001
            if isinstance(request, _Pending) and not response.done():
                break
        else:
            return
        since = max(request.sent_at, connection._last_action, self._throttled_until)  # noqa: SLF001
        left_s = since + self._limit_s - time.monotonic()
        if left_s > 0:
            self._timer = self._loop.call_later(left_s, self._check_oldest)
        else:
            response.set_exception(RequestTimedOutError())
            connection.close(reason=CloseReason.CONNECTION_TIMEOUT)
