"""The service that writes outbox rows, and records which of them it committed."""

import asyncio
import contextlib
import itertools
import random
import uuid

from psycopg.types.json import Jsonb

from tests.system.oracle import Event

SIZE_LIMIT = 5000
_TABLE = """
CREATE TABLE outbox (
    id {id}, aggregatetype text, aggregateid text NOT NULL,
    type text NOT NULL, payload jsonb, headers jsonb, {time} PRIMARY KEY ({key})
)
"""
_TIME_COLUMNS = {
    "local_time": "created_at timestamp NOT NULL DEFAULT now(),",
    "undated": "",
}
_CREATED_AT = "created_at timestamptz NOT NULL DEFAULT now(),"
_PARTITIONS = {
    "partitioned": """ PARTITION BY HASH (id);
CREATE TABLE outbox_0 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE outbox_1 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 1)
""",
    "range": """ PARTITION BY RANGE (created_at);
CREATE TABLE outbox_0 PARTITION OF outbox FOR VALUES FROM ('2020-01-01') TO (MAXVALUE)
""",
}
_AGGREGATES = "abc"
_WRITERS = 3
_BUSY_ROUNDS = 60
_EXCEED_DECODING_MEMORY = (
    "SELECT pg_logical_emit_message(true, 'job', repeat('x', 66000))"
)


class Application:
    def __init__(self, database, history):
        self._database = database
        self._history = history
        self._settings = history.settings
        self._numbers = itertools.count(1)
        self._connection = self.open_transaction = None
        self._locks = {name: asyncio.Lock() for name in _AGGREGATES}
        self._turn = self._locks["a"]  # a single writer holds it for every aggregate
        self._is_busy = False
        self.table_without_type = None
        self.tables = ["outbox"]
        self.topics = ["orders"]
        self.has_sequence = False

    async def create_table(self):
        shape, is_serial = self._settings["table"], self._settings["ids"] == "serial"
        has_rows = self._settings["earlier_rows"] == "yes"
        if shape == "default" and not (is_serial or has_rows):
            return  # cdc init creates it
        statement = _TABLE.format(
            id="bigserial" if is_serial else "uuid",
            time=_TIME_COLUMNS.get(shape, _CREATED_AT),
            key="id, created_at" if shape == "range" else "id",
        )
        await self._database.sql(statement + _PARTITIONS.get(shape, ""))

    async def aclose(self):
        """Disconnect; an open transaction rolls back."""
        if self.open_transaction:
            await self.open_transaction[0].close()
        if self._connection:
            await self._connection.close()
        self._connection = self.open_transaction = None

    async def write(self, rng):
        """Run a few transactions; some roll back, wholly or to a savepoint."""
        if self._settings["writers"] == "several" or self._is_busy:
            rngs = [random.Random(rng.random()) for _ in range(_WRITERS)]  # noqa: S311
            await asyncio.gather(*map(self._write_concurrently, rngs))
            return
        connection = await self._connect()
        for _ in range(rng.randint(1, 4)):
            events, rolls_back = [], rng.random() < 0.1
            table = rng.choice(self.tables)
            async with self._turn, connection.transaction(force_rollback=rolls_back):
                for _ in range(rng.randint(1, 4)):
                    events += await self._write_event(rng, connection, table)
            self._commit([] if rolls_back else events)

    async def burst(self, rng, count):
        """Commit one transaction with many events."""
        async with await self._database.connect() as connection, self.paused():
            async with connection.transaction():
                events = [
                    await self._insert(connection, self.tables[0], "orders", key)
                    for key in rng.choices(["orders-0a", "orders-0b", "burst"], k=count)
                ]
            self._commit(events)

    @contextlib.asynccontextmanager
    async def busy(self, rng):
        """Keep several writers going during the block, or its first seconds."""
        rng = random.Random(rng.random())  # noqa: S311

        async def keep_writing():
            for _ in range(_BUSY_ROUNDS):
                if not self._is_busy:
                    return
                await self.write(rng)
                await asyncio.sleep(rng.uniform(0, 0.3))

        self._is_busy = True
        writing = asyncio.create_task(keep_writing())
        try:
            yield
        finally:
            self._is_busy = False
            await writing

    @contextlib.asynccontextmanager
    async def paused(self):
        """Let the writers end their transactions, and insert nothing in the block."""
        async with contextlib.AsyncExitStack() as stack:
            for lock in self._locks.values():
                await stack.enter_async_context(lock)
            yield

    async def _write_concurrently(self, rng):
        """Begin before locking an aggregate, so that ids are not in commit order."""
        aggregate, table = rng.choice(_AGGREGATES), rng.choice(self.tables)
        events, rolls_back = [], rng.random() < 0.1
        async with await self._database.connect() as connection:
            opened_with = next(self._numbers)
            await connection.execute("BEGIN; SELECT pg_current_xact_id()")
            await asyncio.sleep(rng.uniform(0, 0.02))
            async with self._locks[aggregate]:
                for _ in range(rng.randint(1, 3)):
                    events += await self._write_event(rng, connection, table, aggregate)
                await connection.execute("ROLLBACK" if rolls_back else "COMMIT")
                self._commit([] if rolls_back else events)
        for event in events:
            event.opened_with = opened_with

    async def _write_event(self, rng, connection, table, aggregates=_AGGREGATES):
        topic = rng.choice(self.topics)
        key = f"{topic}-{self.tables.index(table)}{rng.choice(aggregates)}"
        kind = rng.choices(["plain", "savepoint", "undone"], [8, 1, 1])[0]
        async with contextlib.AsyncExitStack() as stack:
            if kind != "plain":
                savepoint = connection.transaction(force_rollback=kind == "undone")
                await stack.enter_async_context(savepoint)
            event = await self._insert(connection, table, topic, key)
            if kind != "plain" or event.number % 2:
                await self._enlarge_transaction(connection)
        event.is_in_savepoint = kind != "plain"
        return [] if kind == "undone" else [event]

    async def _enlarge_transaction(self, connection):
        """Make Postgres stream or spill what the transaction has written so far."""
        if self._settings["decoding"] != "in_memory":
            await connection.execute(_EXCEED_DECODING_MEMORY)

    async def emit(self, key, topic="orders", *, is_oversized=False):
        """Commit one event. Without a topic it cannot be mapped."""
        connection, padding = await self._connect(), 2 * SIZE_LIMIT * is_oversized
        event = await self._insert(connection, self.tables[0], topic, key, padding)
        event.is_rejectable = is_oversized or topic is None
        self._commit([event])
        return event

    async def emit_copy(self, key, topic, **copied):
        """Commit one event with another transaction's ``txid`` or time."""
        connection = await self._connect()
        event = await self._insert(connection, self.tables[0], topic, key, **copied)
        self._commit([event])
        return event

    async def load(self, table, key=None):
        """Commit a few rows to a table that no relay reads; return their numbers."""
        connection = await self._connect()
        events = [
            await self._insert(connection, table, "orders", key or table)
            for _ in range(3)
        ]
        self._commit(events)
        return {event.number for event in events}

    async def begin(self):
        if not self.open_transaction:
            connection = await self._database.connect()
            await connection.execute("BEGIN")
            event = await self._insert(connection, self.tables[0], "orders", "slow")
            await self._enlarge_transaction(connection)
            self.open_transaction = connection, event

    async def commit(self):
        """End the open transaction with an event whose key younger ones have used."""
        if self.open_transaction:
            (connection, first), self.open_transaction = self.open_transaction, None
            async with connection, self._turn:
                table = self.tables[0]
                last = await self._insert(connection, table, "orders", "orders-0a")
                last.opened_with = first.number
                await connection.execute("COMMIT")
                self._commit([first, last])

    async def rows(self, condition="true", tables=None):
        """Return the numbers of the events that are still in the tables."""
        queries = [
            f"SELECT (payload->>'n')::int FROM {name} o WHERE {condition}"
            for name in tables or self.tables
        ]
        return set(await self._database.sql(" UNION ".join(queries)))

    async def _connect(self):
        self._connection = self._connection or await self._database.connect()
        return self._connection

    async def _insert(self, connection, table, topic, key, padding=0, **columns):
        number = next(self._numbers)
        payload = {"n": number, "text": "ü" * (number % 3) + "x" * padding}
        event = Event(number, topic, key, payload, has_sequence=self.has_sequence)
        if self._settings["headers"] == "yes" and number % 4:
            event.headers = {"traceparent": f"00-{number:032x}-01", "tenant": 'Zü"rich'}
        identifier = "DEFAULT"
        if self._settings["ids"] == "uuid5":
            identifier = f"'{uuid.uuid5(uuid.NAMESPACE_OID, str(number))}'"
        elif self._settings["ids"] == "uuid4":
            identifier = "gen_random_uuid()"
        values = {
            "aggregatetype": topic,
            "aggregateid": key,
            "payload": Jsonb(payload),
            "headers": Jsonb(event.headers) if event.headers else None,
            **columns,
        }
        if table != self.table_without_type:
            values["type"] = f"Type{number % 2}"
        cursor = await connection.execute(
            f"INSERT INTO {table} (id, {', '.join(values)})"
            f" VALUES ({identifier}{', %s' * len(values)}) RETURNING id::text",
            list(values.values()),
        )
        (event.id,) = await cursor.fetchone()
        return event

    def _commit(self, events):
        self._history.committed |= {event.number: event for event in events}
