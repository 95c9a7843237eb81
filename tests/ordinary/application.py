"""Writers that never pause, and a ledger of the events that they committed."""

import asyncio
import contextlib
import itertools

import psycopg

from walferry import emit

_ORDERS = 12
_WRITERS = 2
_PAUSE_S = 0.1


class Application:
    """The ledger is written with each event, so it is right even if a COMMIT fails."""

    def __init__(self, database, topic):
        self._database = database
        self._topic = topic
        self._requests = itertools.count()
        self._writers = []
        self.has_events = True

    async def create_tables(self):
        await self._database.sql(
            "CREATE TABLE orders (id int PRIMARY KEY, version int NOT NULL DEFAULT 0)",
            f"INSERT INTO orders SELECT generate_series(0, {_ORDERS})",
            "CREATE TABLE ledger (id uuid PRIMARY KEY)",
            user="app",
        )

    def start(self):
        self._writers = [asyncio.create_task(self._write()) for _ in range(_WRITERS)]

    async def stop(self):
        writers, self._writers = self._writers, []
        await asyncio.gather(*writers)

    async def committed(self):
        return set(await self._database.sql("SELECT id::text FROM ledger"))

    @contextlib.asynccontextmanager
    async def transaction(self):
        async with await self._connect() as session, session.transaction():
            yield session

    @contextlib.asynccontextmanager
    async def blocked(self):
        """Make the writers wait for a lock. The server may die meanwhile."""
        session = await self._connect()
        try:
            await session.execute("BEGIN; LOCK orders IN SHARE MODE")
            yield
        finally:
            await session.close()

    async def change_order(self, session, key=_ORDERS):
        """Update an order and emit its event. The writers leave the default alone."""
        cursor = await session.execute(
            "UPDATE orders SET version = version + 1 WHERE id = %s RETURNING version",
            [key],
        )
        (version,) = await cursor.fetchone()
        if self.has_events:
            payload = {"order": key, "version": version}
            event = await emit(session, self._topic, key, "Changed", payload)
            await session.execute("INSERT INTO ledger VALUES (%s)", [event])

    async def _connect(self):
        dsn = self._database.dsn("app")
        return await psycopg.AsyncConnection.connect(dsn, autocommit=True)

    async def _write(self):
        while self._writers:
            await asyncio.sleep(_PAUSE_S)
            with contextlib.suppress(psycopg.OperationalError):
                async with await self._connect() as session:
                    while self._writers:
                        await self._serve(session, next(self._requests))
                        await asyncio.sleep(_PAUSE_S)

    async def _serve(self, session, number):
        """Every fifth request emits in a savepoint, and every eleventh rolls back."""
        async with (
            session.transaction(force_rollback=number % 11 == 0),
            session.transaction() if number % 5 == 0 else contextlib.nullcontext(),
        ):
            await self.change_order(session, number // 2 % _ORDERS)
