import asyncio
from contextlib import suppress

import uvloop

from cdc.errors import SinkUnavailable
from cdc.sinks.rabbitmq.connection import Connection
from tests.waiting import eventually


def test_write_to_a_closing_connection_is_discarded() -> None:
    """The reader notices the loss a moment later and reports it to the relay."""

    async def write_at_the_end() -> None:
        async def take(
            reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            with suppress(OSError):
                await reader.read()
            writer.close()

        async with await asyncio.start_server(take, "127.0.0.1", 0) as server:
            address = server.sockets[0].getsockname()
            reader, writer = await asyncio.open_connection(*address)
            connection = Connection(reader, writer, "here")

            writer.transport.abort()
            await asyncio.sleep(0)
            assert connection.lost is None
            connection.write(b"frames")

            await eventually(lambda: connection.lost, what="the reader notices")
            assert isinstance(connection.lost, SinkUnavailable)
            await connection.close()

    uvloop.run(write_at_the_end())
