"""Runs the programs of the manual's patterns, and stops them at a chosen moment."""

import asyncio
import os
import re
import sys
import textwrap
import uuid
from contextlib import asynccontextmanager
from dataclasses import dataclass

from docs.lists import ROOT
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

# Keeps the first instance from consuming the whole backlog before the second joins.
_SHARE = """
def pause(consumer, partitions):
    consumer.assign(partitions)
    if is_waiting:
        consumer.pause(partitions)


if is_waiting := "IS_SHARED" in os.environ:
    consumer.subscribe({topics}, on_assign=pause)
    while not 0 < len(consumer.assignment()) < 3:
        assert consumer.poll(0.1) is None
    is_waiting = False
    consumer.resume(consumer.assignment())
else:
    consumer.subscribe({topics})
"""
_UNKNOWN_EVENTS = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
SELECT DISTINCT aggregatetype, aggregateid, 'Unknown', jsonb '[]' FROM outbox
"""
_NOTE_INSTANCES = """
ALTER TABLE walferry_inbox ADD instance text DEFAULT current_setting('application_name')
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


def example(folder, name):
    """Return the text of a file in an example's folder."""
    return (ROOT / folder / name).read_text("utf-8")


class Programs:
    """Copies of an example's programs, with one test's topics and groups.

    Attributes:
        environment: the variables that the programs read.

    """

    def __init__(self, place, names, folder, relay):
        self._folder = folder
        self.environment = {"KAFKA": relay.servers, "DATABASE_URL": relay.source.dsn}
        for name in names:
            text = example(place, name).replace("outbox.event", relay.prefix)
            text = text.replace('"group.id": ', '"group.id": os.environ["GROUP"] + ')
            subscribe = textwrap.indent(_SHARE.format(topics=r"\1"), "    ")
            text = re.sub(r"consumer\.subscribe\((.*)\)", subscribe, text)
            (folder / name).write_text(text, "utf-8")

    def edit(self, name, old, new, *, save_as=None):
        text = (self._folder / name).read_text("utf-8")
        assert text.count(old) == 1
        (self._folder / (save_as or name)).write_text(text.replace(old, new), "utf-8")

    @asynccontextmanager
    async def running(self, name, **variables):
        """Run a program during the block, and then kill it.

        A consumer's group gets a new prefix, so that it receives all events again.
        """
        process = await self._start(name, **{"GROUP": uuid.uuid4().hex} | variables)
        try:
            yield
            assert process.returncode is None, f"{name} has ended"
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()

    @asynccontextmanager
    async def sharing(self, name, database):
        """Run two instances of a consumer, each of which must apply some events.

        They ignore the type that :func:`publish_backlog` adds.
        """
        path = self._folder / name
        text = path.read_text("utf-8").replace('"*":', '"Unknown": None, "*":')
        path.write_text(text, "utf-8")
        await database.execute(_NOTE_INSTANCES)
        shared = {"GROUP": uuid.uuid4().hex, "IS_SHARED": "1"}
        async with (
            self.running(name, PGAPPNAME="first", **shared),
            self.running(name, PGAPPNAME="second", **shared),
        ):
            yield
        instances = "SELECT count(DISTINCT instance) FROM walferry_inbox"
        assert await database.value(instances) == 2

    async def run(self, name, *arguments, code=0):
        """Run a script that must exit with ``code``; return the printed words."""
        process = await self._start(name, *arguments, stdout=asyncio.subprocess.PIPE)
        printed, _ = await process.communicate()
        assert process.returncode == code
        return printed.decode().split()

    async def _start(self, *arguments, stdout=None, **variables):
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-Werror", *arguments),
            cwd=self._folder,
            env=os.environ | self.environment | variables,
            stdout=stdout,
        )


@asynccontextmanager
async def running(program, database, **variables):
    """Run a program during the block, and then stop it cleanly."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", program),
        env=os.environ | {"DATABASE_URL": database.dsn} | variables,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
        code = await asyncio.wait_for(process.wait(), 60)
    assert code == 0


async def publish_backlog(relay, write, topics, aggregate):
    """Publish the events of two calls of ``write()``, the second's by a recovery.

    Between them, each key gets an event of a type that nobody handles.
    """
    database, topic = relay.source, f"{relay.prefix}.{aggregate}"
    async with relay.process() as process:
        await process.streaming()
        await write()
        await database.execute(_UNKNOWN_EVENTS)
        await topics.read(topic, await database.value("SELECT count(*) FROM outbox"))
        assert await process.stop() == 0
    if relay.settings().get("CDC_SOURCE") == "polling":
        await database.execute("TRUNCATE walferry_poll")
    else:
        await database.drop_slot()
    await write()
    await relay.succeeds("recover", "--yes")

    records = await topics.read_to_end(topic)
    assert {record.partition for record in records} == {0, 1, 2}
    assert any("cdc.replay" in dict(record.headers) for record in records)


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

    await eventually(is_expected, deadline_s=90, what=f"{query} returns {expected}")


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
