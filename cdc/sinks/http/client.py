"""Sends HTTP requests using aiohttp's connection pool and response parser.

``ClientSession`` is not used. Its features (redirects, cookies, proxies, retries and
decompression) would all have to be disabled, and it would double the CPU time of a
request.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp.http import HttpProcessingError, StreamWriter
from yarl import URL

from cdc.errors import SinkUncertain
from cdc.sinks.http import access

if TYPE_CHECKING:
    import ssl
    from collections.abc import Iterable, Mapping

    from aiohttp.client_proto import ResponseHandler
    from aiohttp.connector import Connection

    from cdc.sinks.http.endpoint import Endpoint

MAX_AGE_S: Final = 30.0
"""A connection stays with its server when a DNS name or a load balancer moves on.

It is therefore closed after the first response at this age, and after a server error.
"""

_SERVER_ERROR: Final = 500
_DRAIN_BYTES: Final = 64 << 10
_DRAIN_S: Final = 1.0
_CHUNK_BYTES: Final = 256 << 10
_INTERIM: Final = frozenset(range(100, 200)) - {101}
_BROKEN: Final = (
    aiohttp.ClientError,
    aiohttp.EofStream,
    HttpProcessingError,
    OSError,
)


class Response(NamedTuple):
    """The parts of a response that decide what happens to the event."""

    status: int
    retry_after: str


class Client:
    """An HTTP client with a pool of keep-alive connections to one endpoint.

    The caller must apply its own timeout to each request.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        method: str,
        tls: ssl.SSLContext | None,
        connect_limit_s: float,
        fixed_headers: Mapping[str, str],
    ) -> None:
        self._endpoint = endpoint
        self._method = method
        self._loop = asyncio.get_running_loop()
        self._pool = aiohttp.TCPConnector(limit=0, ssl=tls or True)
        self._close_at: WeakKeyDictionary[ResponseHandler, float] = WeakKeyDictionary()
        self._timeout = aiohttp.ClientTimeout(connect=connect_limit_s)
        # This request is never sent. It only tells the pool where to connect.
        self._origin = aiohttp.ClientRequest(
            method, URL(endpoint.origin, encoded=True), loop=self._loop
        )
        constant = {
            "host": self._origin.headers["host"],
            "user-agent": "walferry",
            "accept": "*/*",
            **fixed_headers,
        }
        self._constant_headers = "".join(f"{a}: {b}\r\n" for a, b in constant.items())

    async def close(self) -> None:
        """Close all connections."""
        await self._pool.close()

    async def request(
        self, target: str, headers: Iterable[tuple[str, str]], body: bytes
    ) -> Response:
        """Send one request. The target and the headers must be printable ASCII.

        Raises:
            SinkUnavailable: no connection could be established.
            SinkUncertain: no valid response arrived.

        """
        endpoint = self._endpoint
        fields = "\r\n".join(map(": ".join, headers))
        head = (
            f"{self._method} {target} HTTP/1.1\r\n{self._constant_headers}{fields}\r\n"
            f"content-length: {len(body)}\r\n\r\n"
        ).encode("ascii")
        try:
            connection = await self._pool.connect(self._origin, [], self._timeout)
        except TimeoutError:
            raise access.unreachable(endpoint, TimeoutError("timed out")) from None
        except _BROKEN as exc:
            raise access.unreachable(endpoint, exc.__cause__ or exc) from None
        try:
            return await self._exchange(connection, head, body)
        except _BROKEN as exc:
            # Omit the exception's text: it may quote the response, which may echo the
            # payload.
            raise access.refused_certificate(endpoint, exc) or SinkUncertain(
                f"{endpoint.origin} sent no valid response ({type(exc).__name__})",
                hint="the receiver's log may have the cause",
            ) from None
        finally:
            connection.close()  # no effect once it is back in the pool

    async def _exchange(
        self, connection: Connection, head: bytes, body: bytes
    ) -> Response:
        protocol, transport = connection.protocol, connection.transport
        if protocol is None or transport is None or transport.is_closing():
            raise aiohttp.ServerDisconnectedError
        protocol.set_response_params(read_until_eof=True, auto_decompress=False)
        upload = None
        transport.write(head + body[:_CHUNK_BYTES])
        if len(body) > _CHUNK_BYTES:
            # A server may reject a large body without reading it.
            rest = memoryview(body)[_CHUNK_BYTES:]
            upload = self._loop.create_task(self._upload(protocol, rest))
        try:
            message, content = await protocol.read()
            while message.code in _INTERIM:
                message, content = await protocol.read()
            if not content.is_eof():
                await _discard(content)
        except BaseException:
            transport.abort()  # closing would wait for unsent data
            raise
        finally:
            is_uploading = upload is not None and upload.cancel()
        if is_uploading or message.code >= _SERVER_ERROR or self._is_old(protocol):
            transport.abort()
        else:
            connection.release()
        return Response(message.code, message.headers.get("retry-after", ""))

    def _is_old(self, protocol: ResponseHandler) -> bool:
        now, close_at = self._loop.time(), self._close_at.get(protocol)
        if close_at is None:
            close_at = self._close_at[protocol] = now + MAX_AGE_S
        return now >= close_at

    async def _upload(self, protocol: ResponseHandler, body: memoryview) -> None:
        writer = StreamWriter(protocol, self._loop)
        with suppress(*_BROKEN):  # reading the response fails too
            for start in range(0, len(body), _CHUNK_BYTES):
                await writer.write(body[start : start + _CHUNK_BYTES])


async def _discard(body: aiohttp.StreamReader) -> None:
    """Read and discard a response body, so that the connection can be reused.

    Gives up silently if the body is too long, too slow or broken. The pool then closes
    the connection. Delivery is unaffected, because the HTTP status has already shown
    whether the event was accepted.
    """
    with suppress(EOFError, *_BROKEN):  # includes TimeoutError
        async with asyncio.timeout(_DRAIN_S):
            await body.readexactly(_DRAIN_BYTES)
