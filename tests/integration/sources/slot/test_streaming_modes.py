"""Random histories give the same events with and without streaming.

Three slots read each history: one streams it live, one streams it afterwards, when
Postgres already knows what was rolled back, and one does not stream.

A schema change near a rollback ends in-progress streaming. So a history has either
schema changes or rolled-back savepoints, and is streamed to its end, or it has both.
"""

import copy
import itertools
import os
import random
import secrets
from contextlib import AsyncExitStack
from functools import partial

import psycopg
import pytest

from cdc.errors import StreamingAbandoned
from cdc.testing import MemoryPositions, MemorySink
from tests.relays.in_process import relay_source, running
from tests.servers.postgres import OUTBOX, connect
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

IS_RANDOM = os.environ.get("WALFERRY_TEST_RANDOM") == "1"
STEPS = 400
PARTITIONED = f"""{OUTBOX} PARTITION BY HASH (id);
CREATE TABLE outbox_0 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE outbox_1 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 1)
"""
# Incompressible, so that a long one is stored out of line.
TEXT = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, {}) n)"
SCHEMA_CHANGES = (
    "ADD IF NOT EXISTS note label DEFAULT 'x'",
    "DROP IF EXISTS note",
    # These move a mapped column, and keep the number of columns.
    "DROP type, ADD type label",
    "DROP aggregateid, ADD aggregateid text",
)


class Writer:
    """A connection that is always in a transaction, and the keys it has written."""

    def __init__(self, connection, history):
        self.sql, self.history, self.rng = connection.execute, history, history.rng
        self.keys, self.savepoints = [], []

    async def step(self):
        weights = {
            self.emit: 8,
            self.load: 5,
            self.savepoint: 5,
            self.release: 2,
            self.undo: 3 * ("undo" in self.history.steps),
            self.alter: 4 * ("alter" in self.history.steps),
            self.end: 5,
            self.history.end_prepared: 2,
        }
        await self.rng.choices(list(weights), list(weights.values()))[0]()

    async def locks(self, mode):
        try:
            await self.sql(f"SAVEPOINT l; LOCK outbox IN {mode} MODE NOWAIT; RELEASE l")
        except psycopg.errors.LockNotAvailable:
            await self.sql("ROLLBACK TO l; RELEASE l")
            return False
        return True

    async def emit(self):
        if not await self.locks("ROW EXCLUSIVE"):
            return
        count, size = self.rng.choice([(1, 1), (1, 1), (3, 1), (200, 4), (2, 3000)])
        keys = [str(next(self.history.numbers)) for _ in range(count)]
        await self.sql(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
            f" SELECT 'order', n, 'created', to_jsonb({TEXT.format(size)})"
            f" FROM generate_series({keys[0]}, {keys[-1]}) n"
            + self.rng.choice(["", " ON CONFLICT DO NOTHING"])
        )
        self.keys += keys

    async def load(self):
        count, size = self.rng.choice([(100, 4), (500, 4), (1, 3000)])
        rows = f"SELECT {TEXT.format(size)} FROM generate_series(1, {count})"
        await self.sql(f"INSERT INTO facts {rows}")

    async def savepoint(self):
        await self.sql(f"SAVEPOINT s{len(self.savepoints)}")
        self.savepoints.append(len(self.keys))

    async def release(self):
        if self.savepoints:
            level = self.rng.randrange(len(self.savepoints))
            await self.sql(f"RELEASE s{level}")
            del self.savepoints[level:]

    async def undo(self):
        if self.savepoints:
            level = self.rng.randrange(len(self.savepoints))
            await self.sql(f"ROLLBACK TO s{level}")
            del self.keys[self.savepoints[level] :], self.savepoints[level + 1 :]

    async def alter(self):
        if await self.locks("ACCESS EXCLUSIVE"):
            await self.sql(f"ALTER TABLE outbox {self.rng.choice(SCHEMA_CHANGES)}")
            await self.emit()

    async def end(self):
        how = self.rng.choice(["COMMIT", "COMMIT", "COMMIT", "ROLLBACK", "PREPARE"])
        if how == "COMMIT":
            self.history.committed += self.keys
        elif how == "PREPARE":
            name = f"{self.history.source.slot}_{next(self.history.numbers)}"
            how = f"PREPARE TRANSACTION '{name}'"
            self.history.prepared[name] = self.keys
        await self.sql(f"{how}; BEGIN")
        self.keys, self.savepoints = [], []


class History:
    """Interleaves three writers; ``committed`` has the keys that are due, in order."""

    def __init__(self, source, seed, steps):
        self.steps = steps
        self.source, self.rng = source, random.Random(seed)  # noqa: S311
        self.numbers = itertools.count()
        self.committed, self.prepared = [], {}

    async def write(self):
        async with AsyncExitStack() as stack:
            writers = []
            for _ in range(3):
                connection = await connect(self.source.dsn)
                stack.push_async_callback(connection.close)
                await connection.execute("BEGIN")
                writers.append(Writer(connection, self))
            for _ in range(STEPS):
                await self.rng.choice(writers).step()
        while self.prepared:
            await self.end_prepared()
        await self.source.insert_event(key="last")
        self.committed.append("last")

    async def end_prepared(self):
        if self.prepared:
            name = self.rng.choice(list(self.prepared))
            keys, how = self.prepared.pop(name), self.rng.choice(["COMMIT", "ROLLBACK"])
            await self.source.execute(f"{how} PREPARED '{name}'")
            self.committed += keys if how == "COMMIT" else []


async def another_slot(source, suffix):
    other = copy.copy(source)
    other.slot += suffix
    await other.create_slot()
    return other


async def read_to_end(source, sink, store, *, streaming, meanwhile=None):
    config = relay_source(source)
    async with running(config, sink, store=store, streaming=streaming) as session:
        if meanwhile:
            await meanwhile()

        def is_done():
            last = [event.key for event in sink.events[-1:]]
            return last == [b"last"] or session.stream.ended.is_set()

        await eventually(is_done, 60)


async def events_of(source, *, streaming, meanwhile=None, may_fall_back=False):
    sink, store = MemorySink(), MemoryPositions()
    try:
        await read_to_end(source, sink, store, streaming=streaming, meanwhile=meanwhile)
    except StreamingAbandoned:
        if not may_fall_back:
            raise
        await source.slot_at_rest()
        await read_to_end(source, sink, store, streaming=False)

    async def has_used_the_mode():
        query = "SELECT stream_txns FROM pg_stat_replication_slots WHERE slot_name = %s"
        return bool(await source.value(query, source.slot)) == streaming

    await eventually(has_used_the_mode)
    return sink.events


@pytest.mark.parametrize(
    "seed", [0, 1, 2, *(pytest.param(n, marks=pytest.mark.slow) for n in range(3, 12))]
)
@pytest.mark.parametrize("major", [pytest.param("14", marks=pytest.mark.slow), "18"])
async def test_events_are_the_same_in_both_modes(
    private_postgres, source_of, major, seed
):
    seed = secrets.randbelow(10**9) if IS_RANDOM else seed
    print(f"seed {seed}")  # noqa: T201
    # On a shared server, the slots of other tests make the setup count as recent DDL.
    server = private_postgres(major, settings={"max_prepared_transactions": "20"})
    source = await source_of(major, server=server)
    await source.execute(
        "CREATE TABLE facts (body text); CREATE DOMAIN label AS text;"
        f" ALTER DATABASE {source.database} SET logical_decoding_work_mem = '64kB'"
    )
    await source.create_outbox(PARTITIONED if seed % 2 else OUTBOX)
    late, plain = await another_slot(source, "_l"), await another_slot(source, "_p")
    steps = ({"undo"}, {"alter"}, {"undo", "alter"})[seed % 3]
    history = History(source, seed, steps)
    streamed = partial(events_of, streaming=True, may_fall_back=len(steps) > 1)

    live_events = await streamed(source, meanwhile=history.write)
    late_events = await streamed(late)
    plain_events = await events_of(plain, streaming=False)

    assert [event.key.decode() for event in plain_events] == history.committed
    assert live_events == plain_events
    assert late_events == plain_events
