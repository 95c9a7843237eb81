"""A polling relay that writes to a file, and writers for it."""

import asyncio
from contextlib import asynccontextmanager

from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.waiting import eventually

INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
SELECT %s, %s, 'created', jsonb_build_object('n', n, 'pad', repeat('x', %s))
  FROM generate_series(1, %s) n RETURNING id::text
"""
COPY = """
INSERT INTO outbox (aggregatetype, aggregateid, type, txid)
SELECT aggregatetype, 'copy', type, txid FROM outbox LIMIT 1 RETURNING id::text
"""


def polling_relay(**fields):
    return FileRelay(**fields, overrides={"CDC_SOURCE": "polling"})


async def initialized(source, folder, **changes):
    relay = polling_relay(source=source, path=folder / "events.jsonl")
    await relay.succeeds("init", **changes)
    return relay


async def insert(connection, count=1, *, key="1", padding=0, kind="order"):
    cursor = await connection.execute(INSERT, (kind, key, padding, count))
    return [row["id"] for row in await cursor.fetchall()]


class Written(dict):
    """The ids of committed events by key, in commit order."""

    def ids(self):
        return [one for ids in self.values() for one in ids]

    async def grows(self):
        before = len(self.ids())
        await eventually(lambda: len(self.ids()) > before + 30, 30, what="more commits")


@asynccontextmanager
async def writers(dsn):
    """Commit overlapping transactions throughout the block."""
    written, stop = Written(a=[], b=[], c=[]), asyncio.Event()

    async def write(key):
        async with await connect(dsn) as connection:
            while not stop.is_set():
                async with connection.transaction():
                    ids = await insert(connection, key=key)
                    await connection.execute("SELECT pg_sleep(random() / 50)")
                    async with connection.transaction():
                        ids += await insert(connection, key=key)
                written[key] += ids

    async with asyncio.TaskGroup() as group:
        for key in written:
            group.create_task(write(key))
        yield written
        stop.set()
