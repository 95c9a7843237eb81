"""A connection pooler between the relay and the server."""

import asyncio
import re
import struct
from contextlib import asynccontextmanager
lazy from collections.abc import AsyncIterator

import pytest
from psycopg.conninfo import make_conninfo

from cdc.check_result import Status
from tests.relays.process import RelayProcess, environment
from tests.waiting import eventually
lazy from tests.integration.table.requirements.stage import Stage

pytestmark = pytest.mark.postgres

BACKEND_KEY_DATA = b"K"
READY = b"Z"
SSL_REQUEST = struct.pack("!I", 80877103)
GSS_REQUEST = struct.pack("!I", 80877104)


@asynccontextmanager
async def pooler_in_front_of(host: str, port: int) -> AsyncIterator[int]:
    """Proxy like a pooler, which puts its own process id in BackendKeyData."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        up_reader, up_writer = await asyncio.open_connection(host, port)
        try:
            async with asyncio.TaskGroup() as both:
                both.create_task(copy(reader, up_writer))
                await invent_process_id(up_reader, writer)
                both.create_task(copy(up_reader, writer))
        except* OSError:
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        yield server.sockets[0].getsockname()[1]


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()
    writer.close()


async def invent_process_id(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    kind = b""
    while kind != READY:
        head = await reader.readexactly(5)
        kind, size = head[:1], struct.unpack("!I", head[1:])[0]
        body = await reader.readexactly(size - 4)
        if kind == BACKEND_KEY_DATA:
            body = struct.pack("!i", -4_000_000) + body[4:]  # Neon's can be negative
        writer.write(head + body)
    await writer.drain()


async def test_pooler_is_detected_by_its_fake_pid(
    stage: Stage,
) -> None:
    assert (await stage.finding("postgres.direct")).status is Status.OK
    host, port = stage.source.host_and_port
    async with pooler_in_front_of(host, port) as pooler_port:
        # This fake pooler does not understand the initial encryption request.
        stage.dsn = make_conninfo(
            stage.dsn, port=pooler_port, sslmode="disable", gssencmode="disable"
        )

        found = await stage.finding("postgres.direct")
        assert (await stage.finding("plugin.loads")).status is Status.OK

    assert found.status is Status.WARNING
    assert f"127.0.0.1:{pooler_port}" in found.detail
    assert "CDC_POSTGRES__DSN" in found.remedy


async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Reject the connection as PgBouncer 1.18 does by default."""
    while (body := await next_body(reader))[:4] in (SSL_REQUEST, GSS_REQUEST):
        writer.write(b"N")
    assert b"\0options\0" in body
    said = b"SFATAL\0C08P01\0Munsupported startup parameter: options\0\0"
    writer.write(b"E" + struct.pack("!I", len(said) + 4) + said)
    await writer.drain()
    writer.close()


async def next_body(reader: asyncio.StreamReader) -> bytes:
    (size,) = struct.unpack("!I", await reader.readexactly(4))
    return await reader.readexactly(size - 4)


async def test_pooler_rejection_names_the_setting_to_change(
    stage: Stage,
) -> None:
    server = await asyncio.start_server(refuse, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        by_pooler = make_conninfo(stage.source.dsn, host="127.0.0.1", port=port)
        settings = environment(stage.source, CDC_SINK="jsonl")
        at_first = settings | {"CDC_POSTGRES__DSN": by_pooler}
        async with RelayProcess(at_first, with_http=False) as relay:
            assert await relay.exited() == 3
            told = await relay.logged(event="giving_up")

    assert "connection pooler" in told["remedy"]
    setting, alternative = re.findall(r"CDC_[\w=]+", told["remedy"])
    assert alternative == "CDC_SOURCE=polling"
    async with RelayProcess(at_first | {setting: stage.source.dsn}) as relay:
        await relay.streaming()
        event = await stage.source.insert_event()
        await eventually(lambda: event.encode() in relay.stdout, what="it arrives")
        assert await relay.stop() == 0
