"""A shop on Redis, at whose terminal a test types the manual's commands."""

import asyncio
import os
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import psycopg

from tests.guides import is_shown
from tests.relays.harness import Relay
from tests.servers.redis import redis_server
from tests.services.queues import Redis
from tests.services.transactions import uri
from tests.waiting import eventually
from walferry import Inbox, PermanentError, emit

BILLED = "SELECT coalesce(array_agg(total ORDER BY number), '{}') FROM invoice"


@dataclass(kw_only=True)
class RedisRelay(Relay):
    url: str

    def sink_settings(self):
        return {"CDC_SINK": "redis", "CDC_REDIS__URL": self.url}


class Shop:
    """An outbox, a relay, and billing's database."""

    def __init__(self, relay, folder):
        self.relay, self.database, self._folder = relay, relay.source, folder
        self.broken = set()

    @property
    def stream(self):
        return Redis(self.relay.url, "outbox.event.order")

    async def type_in(self, block, code=0, **variables):
        """Run a block in a shell, and compare the output that it shows."""
        command, shown = block, None
        if block.startswith("$ "):
            command, _, shown = block[2:].partition("\n")
        programs = sys.executable, self.database.server._path("pg_dump")
        folders = [str(Path(program).parent) for program in programs]
        variables |= {
            "DATABASE_URL": uri(self.database.dsn),
            "PATH": os.pathsep.join([*folders, os.environ["PATH"]]),
        }
        process = await asyncio.create_subprocess_shell(
            command,
            cwd=self._folder,
            env=self.relay.settings() | variables,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        out, err = await asyncio.wait_for(process.communicate(), 90)
        assert process.returncode == code, (out + err).decode()
        assert shown is None or is_shown(out.decode(), shown), out.decode()
        return out.decode()

    def emit(self, kind, *totals):
        with psycopg.connect(self.database.dsn) as connection:
            return [emit(connection, "order", n, kind, n) for n in totals]

    async def bill(self, connection, event):
        if event.json() in self.broken:
            raise PermanentError("no VAT number")
        await connection.execute("INSERT INTO invoice VALUES (%s)", [event.json()])

    def billing(self, *types, **places):
        handlers = dict.fromkeys(types, self.bill) | {"*": None}
        return self.consuming(Inbox("billing"), handlers, **places)

    @asynccontextmanager
    async def consuming(self, inbox, handlers, database=None, stream=None):
        stop = asyncio.Event()
        dsn = (database or self.database).dsn
        async with (
            await psycopg.AsyncConnection.connect(dsn) as connection,
            (stream or self.stream).source(is_async=True) as source,
        ):
            task = asyncio.create_task(
                inbox.run(source, connection, handlers, stop=stop)
            )
            try:
                yield inbox
            finally:
                stop.set()
                await asyncio.wait_for(task, 60)

    def has_billed(self, *totals, database=None):
        async def is_so():
            assert await (database or self.database).value(BILLED) == list(totals)
            return True

        return eventually(is_so, 60)


@asynccontextmanager
async def open_shop(database, folder):
    await database.execute("CREATE TABLE invoice (total int, number serial)")
    with redis_server() as server:
        relay = RedisRelay(source=database, url=server.url)
        await relay.succeeds("init", "--yes")
        async with relay.process() as process:
            await process.streaming()
            yield Shop(relay, folder)
