"""HTTP: the relay against a bare aiohttp loop with as many requests in flight."""

import asyncio
import base64
import re
import secrets
from contextlib import asynccontextmanager
from importlib.metadata import version
from typing import Final, Self
lazy from collections.abc import AsyncIterator, Sequence

from bench.bare_aiohttp import CONCURRENCY
from bench.destination import Comparison, compare
lazy from bench.session import Session

_LENGTH: Final = re.compile(rb"(?i)\r\ncontent-length: *(\d+)")
_NO_CONTENT: Final = b"HTTP/1.1 204 No Content\r\n\r\n"


async def http(session: Session) -> None:
    """Measure signed requests to a receiver on loopback."""
    session.report.version("aiohttp", version("aiohttp"))
    async with receiving() as receiver:
        key = base64.b64encode(secrets.token_bytes(32)).decode()
        comparison = Comparison(
            title="HTTP",
            destination=receiver,
            settings={
                "CDC_SINK": "http",
                "CDC_HTTP_SINK__URL": receiver.address,
                "CDC_HTTP_SINK__SIGNING_SECRETS": f"whsec_{key}",
                "CDC_HTTP_SINK__CONCURRENCY": str(CONCURRENCY),
            },
            bare_name="a bare aiohttp loop",
            bare_module="bench.bare_aiohttp",
            least_ratio=0.75,  # the sink also signs, orders and stores its position
        )
        await compare(session, comparison)


@asynccontextmanager
async def receiving() -> AsyncIterator[_Receiver]:
    """Run a receiver on loopback that accepts and counts every request."""
    receiver, loop = _Receiver(), asyncio.get_running_loop()
    server = await loop.create_server(lambda: _Connection(receiver), "127.0.0.1", 0)
    async with server:
        receiver.address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/in"
        yield receiver


class _Receiver:
    """Counts the requests of one race."""

    partitions = 1

    def __init__(self) -> None:
        self.address = ""
        self.requests = 0
        self.last_head = b""

    @asynccontextmanager
    async def topics(
        self, names: Sequence[str], *, partitions: int
    ) -> AsyncIterator[Self]:
        del names, partitions
        self.requests = 0
        yield self

    async def total(self) -> int:
        return self.requests

    async def headers(self) -> str:
        return self.last_head.decode()


class _Connection(asyncio.Protocol):
    """Does almost no work: a slower receiver would hide the clients' difference."""

    _transport: asyncio.WriteTransport

    def __init__(self, receiver: _Receiver) -> None:
        self._receiver = receiver
        self._request = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]

    def data_received(self, data: bytes) -> None:
        self._request += data
        head, is_whole, body = self._request.partition(b"\r\n\r\n")
        if (
            is_whole
            and (length := _LENGTH.search(head))
            and len(body) == int(length[1])
        ):
            self._request = b""
            self._receiver.requests += 1
            self._receiver.last_head = head
            self._transport.write(_NO_CONTENT)
