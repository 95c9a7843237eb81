"""Runs the programs of the manual's patterns, and stops them at a chosen moment."""

import asyncio
import os
import re
import sys
import uuid
from contextlib import asynccontextmanager
from dataclasses import dataclass

from tests.guides import blocks
from tests.relays.harness import Relay
from tests.servers.postgres import connect
from tests.waiting import eventually

_GATE = """
CREATE OR REPLACE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql
AS $$ BEGIN
    IF count(*) >= {rows} FROM {table} WHERE xmin = pg_current_xact_id()::xid THEN
        PERFORM pg_advisory_xact_lock_shared(7);
    END IF;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON {table} INITIALLY {when}
FOR EACH ROW EXECUTE FUNCTION gate()
"""
_WAITING = """
SELECT count(*) FROM pg_stat_activity
WHERE datname = current_database() AND wait_event_type = 'Lock'
"""


@dataclass(kw_only=True)
class KafkaRelay(Relay):
    """A relay whose topics begin with ``prefix`` instead of ``outbox.event``."""

    servers: str
    prefix: str

    def sink_settings(self):
        return {
            "CDC_KAFKA__BOOTSTRAP_SERVERS": self.servers,
            "CDC_KAFKA__STATE_TOPIC": f"{self.prefix}-positions",
            "CDC_KAFKA__PARKED_TOPIC": f"{self.prefix}-parked",
            "CDC_OUTBOX__TOPIC": self.prefix + ".{aggregatetype}",
            "CDC_STATUS_INTERVAL_S": "0.2",
        }


class Programs:
    """A page's Python blocks, saved under ``names``, with one test's topics and groups.

    Attributes:
        environment: the variables that the programs read.

    """

    def __init__(self, page, names, folder, relay):
        self._folder = folder
        self.environment = {"KAFKA": relay.servers, "DATABASE_URL": relay.source.dsn}
        for name, block in zip(names, blocks(page, "python"), strict=True):
            text = block.replace("outbox.event", relay.prefix)
            text = re.sub(r'(?<="group.id": )"\w+"', 'os.environ["GROUP"]', text)
            (folder / name).write_text(text, "utf-8")

    def edit(self, name, old, new, *, save_as=None):
        text = (self._folder / name).read_text("utf-8")
        assert text.count(old) == 1
        (self._folder / (save_as or name)).write_text(text.replace(old, new), "utf-8")

    @asynccontextmanager
    async def running(self, name, *, group=None):
        """Run a program during the block, and then kill it.

        Without ``group``, a consumer gets a new one, and so receives all events again.
        """
        process = await self._start(name, GROUP=group or uuid.uuid4().hex)
        try:
            yield
            assert process.returncode is None, f"{name} has ended"
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()

    async def run(self, name, *arguments):
        """Run a script that must succeed; return the words that it prints."""
        process = await self._start(name, *arguments, stdout=asyncio.subprocess.PIPE)
        printed, _ = await process.communicate()
        assert process.returncode == 0
        return printed.decode().split()

    async def _start(self, *arguments, stdout=None, **variables):
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-Werror", *arguments),
            cwd=self._folder,
            env=os.environ | self.environment | variables,
            stdout=stdout,
        )


@asynccontextmanager
async def held(database, table, *, rows=0, at_commit=False):
    """During the block, make transactions wait after they insert into a table.

    Only those that have inserted at least ``rows`` rows wait.

    With ``at_commit`` they wait inside COMMIT, which succeeds even if the client dies.
    """
    when = "DEFERRED" if at_commit else "IMMEDIATE"
    await database.execute(_GATE.format(table=table, rows=rows, when=when))
    async with await connect(database.dsn) as keeper:
        await keeper.execute("SELECT pg_advisory_lock(7)")
        yield
    await database.execute(f"DROP TRIGGER gate ON {table}")


async def blocked(database, count=1):
    """Wait until that many sessions wait for a lock."""
    await returns(database, _WAITING, count)


async def returns(database, query, expected):
    """Wait until a query returns this value."""

    async def is_expected():
        found = await database.value(query)
        assert found == expected, found
        return True

    await eventually(is_expected, what=f"{query} returns {expected}")


@asynccontextmanager
async def traffic(database, write, writers=3):
    """During the block, keep calling ``write(connection)``, each in a transaction."""
    stop = asyncio.Event()

    async def keep_writing():
        async with await connect(database.dsn) as connection:
            while not stop.is_set():
                async with connection.transaction():
                    await write(connection)
                    await asyncio.sleep(0.03)  # so that transactions overlap

    tasks = [asyncio.create_task(keep_writing()) for _ in range(writers)]
    try:
        yield
    finally:
        stop.set()
        await asyncio.gather(*tasks)
