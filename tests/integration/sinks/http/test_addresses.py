"""The HTTP sink uses every address of the receiver's name."""

import asyncio
import socket
import ssl
from collections import deque
from contextlib import AsyncExitStack, ExitStack, closing, suppress

import pytest

from cdc.errors import SinkUnavailable, SinkUncertain
from cdc.sinks.http import access
from tests.integration.sinks.http.test_requests import sink_for
from tests.servers.certificates import make_certificate
from tests.unit.cdc.sinks.http.test_request import event

ADDRESSES = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]


def resolve_name(monkeypatch, step=0):
    """Give any name ``ADDRESSES``, rotated by ``step`` after each lookup."""
    order = deque(ADDRESSES)

    async def look_up(host, port, **_options):
        hosts = [host] if host in ADDRESSES else list(order)
        order.rotate(0 if host in ADDRESSES else step)
        kind = socket.AF_INET, socket.SOCK_STREAM, 0, ""
        return [(*kind, (one, port)) for one in hosts]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)


async def listen(stack, addresses, port, status, tls=None):
    """Answer every request with ``status``; return the port and who was asked."""
    asked = []

    async def reply(reader, writer):
        with closing(writer), suppress(ConnectionError, EOFError):
            while await reader.readuntil(b"\r\n\r\n"):
                asked.append(writer.get_extra_info("sockname")[0])
                writer.write(b"HTTP/1.1 %d -\r\ncontent-length: 0\r\n\r\n" % status)

    for address in addresses:
        server = await asyncio.start_server(reply, address, port, ssl=tls)
        await stack.enter_async_context(server)
        port = server.sockets[0].getsockname()[1]
    return port, asked


@pytest.mark.parametrize("step", [0, 1, -1])
async def test_retries_reach_every_address(monkeypatch, step):
    resolve_name(monkeypatch, step)
    async with AsyncExitStack() as stack:
        port, asked = await listen(stack, ADDRESSES, 0, 500)
        async with sink_for(f"http://localhost:{port}") as sink:
            for _ in ADDRESSES:
                with pytest.raises(SinkUncertain):
                    await sink.send(event())

    assert sorted(asked) == ADDRESSES


async def test_silent_first_address_does_not_stop_delivery(monkeypatch):
    resolve_name(monkeypatch)
    monkeypatch.setattr(access, "CONNECT_LIMIT_S", 5)
    with ExitStack() as sockets:
        full = sockets.enter_context(socket.create_server((ADDRESSES[0], 0), backlog=0))
        sockets.enter_context(socket.create_connection(full.getsockname()))
        async with AsyncExitStack() as stack:
            port, asked = await listen(stack, ADDRESSES[1:], full.getsockname()[1], 200)
            async with sink_for(f"http://localhost:{port}") as sink:
                await sink.send(event())

    assert len(asked) == 1


@pytest.fixture
def tls(tmp_path):
    """A server's context, whose private CA is ``server.crt`` in ``tmp_path``."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(make_certificate(tmp_path).ca_file, tmp_path / "server.key")
    return context


async def test_stalled_handshakes_do_not_stop_the_start(monkeypatch, tls, tmp_path):
    resolve_name(monkeypatch)
    async with AsyncExitStack() as stack:
        port, _ = await listen(stack, ADDRESSES[-1:], 0, 200, tls)
        for address in ADDRESSES[:-1]:
            stack.enter_context(socket.create_server((address, port)))
        sink = sink_for(f"https://localhost:{port}", cafile=tmp_path / "server.crt")

        await sink.connect()  # raises if it finds no address that works
        await sink.disconnect()


async def test_dead_address_does_not_hide_an_untrusted_certificate(monkeypatch, tls):
    resolve_name(monkeypatch)
    async with AsyncExitStack() as stack:
        port, _ = await listen(stack, ADDRESSES[:1], 0, 200, tls)
        with pytest.raises(SinkUnavailable) as raised:
            await sink_for(f"https://localhost:{port}").connect()

    assert "CDC_HTTP_SINK__CAFILE" in raised.value.hint
