"""The database as the product sees it: a primary, a driver and a pool.

Each statement, result and commit is a step, so a fault can strike between any two.
"""

import asyncio
import re
from contextlib import asynccontextmanager, contextmanager
from functools import cache, partial
from math import inf

from psycopg import Error, OperationalError, errors
from psycopg_pool import PoolTimeout

from tests.simulation.consumer.kernel import Signal, kernel
from tests.simulation.consumer.plan import EPOCH, Step
from tests.simulation.consumer.postgres import on_virtual_time
from tests.simulation.consumer.runtime import in_thread
from walferry import connections, transactions

_DEADLOCK_TIMEOUT_S = 1
_DEFAULT_LOCK_TIMEOUT_S = 10
_LOCK_TIMEOUT = re.compile(r"set_config\('lock_timeout', '(\d+)s'")
_PREPARABLE = re.compile(r"\s*(SELECT|WITH|INSERT|UPDATE|DELETE)\b")
_WRITES_OR_LOCKS = re.compile(
    r"(?i)insert|update|delete|lock|for share|set_config|xact"
)
# These keep a handler from committing, which ours never do.
_GUARDS = ("DECLARE walferry_handler", "CLOSE walferry_handler")


@cache
def _is_plain_read(sql):
    return bool(_PREPARABLE.match(sql)) and not _WRITES_OR_LOCKS.search(sql)


class Primary:
    """Whichever server has that role. The product knows it by its start time.

    Attributes:
        on_commit: called with the effects of each transaction, as it commits.

    """

    def __init__(self, postgres):
        self.postgres, self.connections, self.on_commit = postgres, [], None
        self.started_at, self.down_until = -86_400.0, -inf
        self.failed_over = Signal()

    def fail_over(self, down_s):
        self.end_sessions()
        self.started_at, self.down_until = kernel.now, kernel.now + down_s
        self.failed_over.notify()

    def end_sessions(self, process=None):
        """Break the connections of a process, or all of them."""
        ending = [one for one in self.connections if process in {None, one.process}]
        # Those that wait go first, or they would get the others' locks.
        for one in sorted(ending, key=lambda one: not one.is_blocked()):
            one.is_broken = True
            one.close()

    @contextmanager
    def connect(self, *, is_autocommit=False):
        connection = Connection(self, is_autocommit=is_autocommit)
        try:
            yield connection
        finally:
            if not (connection.is_lingering or connection.process.is_dead):
                connection.close()


class Connection:
    """Lasts for one transaction, or for one query of an operator's command.

    Attributes:
        effects: the calls of handlers in its transaction.
        is_broken: whether the client can no longer use it.
        is_lingering: whether the server has yet to notice that.

    """

    def __init__(self, primary, *, is_autocommit):
        self._primary, self._postgres = primary, primary.postgres
        self._is_autocommit, self._is_committing = is_autocommit, False
        self._session, self._began_at = None, kernel.now
        self._lock_timeout_s = _DEFAULT_LOCK_TIMEOUT_S
        self.process, self.effects = kernel.process, []
        self.is_broken, self.is_lingering = primary.down_until > kernel.now, False
        primary.connections.append(self)

    def is_blocked(self):
        return self._session in self._postgres.blocked

    def execute(self, query):
        if query.sql.startswith("BEGIN"):
            self._is_autocommit = False
        elif query.sql == "COMMIT":
            self.commit()
        elif query.sql.lstrip().startswith(_GUARDS):
            self._require_unbroken()
        else:
            return self._execute(query)
        return []

    def _execute(self, query):
        kernel.step(Step.STATEMENT)
        self._require_unbroken()
        if found := _LOCK_TIMEOUT.search(query.sql):
            self._lock_timeout_s = int(found[1])
        try:
            rows = self._run(on_virtual_time(query.sql), query.values)
        except Error as error:
            kernel.note(query, error)
            raise
        kernel.note(query, rows)
        if self._is_autocommit:
            self._end("COMMIT")
        self._await_reply(Step.RESULT)
        return rows

    def _run(self, sql, values):
        if self._session:
            return self._run_in_session("", sql, values)
        self._session = self._postgres.lend()
        clocks = (
            f"SET virtual.now = {EPOCH + self._began_at:.6f};"
            f" SET virtual.started = {EPOCH + self._primary.started_at:.3f};"
        )
        if not _is_plain_read(sql):
            return self._run_in_session(f"{clocks} BEGIN;", sql, values)
        # Under READ COMMITTED, it needs no transaction, which saves a round trip.
        rows = self._run_in_session(clocks, sql, values)
        self._release_session()
        return rows

    def _run_in_session(self, preamble, sql, values):
        session = self._session
        if not _PREPARABLE.match(sql):
            return self._send(preamble + sql)
        if not (name := session.prepared.get(sql)):
            name = f"statement_{len(session.prepared)}"
            self._send(f"{preamble} PREPARE {name} AS {sql}")
            session.prepared[sql], preamble = name, ""
        arguments = f"({', '.join(map(session.literal, values))})" if values else ""
        return self._send(f"{preamble} EXECUTE {name} {arguments}")

    def _send(self, sql):
        postgres, session = self._postgres, self._session
        postgres.send(session, sql)
        if self.is_blocked():
            kernel.note("waits for a lock")
            until = kernel.now + self._lock_timeout_s
            if self._stays_blocked(_DEADLOCK_TIMEOUT_S) and postgres.is_deadlocked(
                session
            ):
                postgres.cancel(session)
                raise errors.DeadlockDetected("deadlock detected")
            if self._stays_blocked(until - kernel.now):
                postgres.cancel(session)
                raise errors.LockNotAvailable("canceling statement due to lock timeout")
        return session.rows()

    def _stays_blocked(self, seconds):
        def is_over():
            return self.is_broken or not self.is_blocked()

        has_ended = kernel.wait(self._postgres.unblocked, is_over, seconds)
        self._require_unbroken()
        return not has_ended

    def _require_unbroken(self):
        if self.is_broken:
            kernel.note("has lost its connection")
            raise OperationalError("the connection is lost")

    def _await_reply(self, step):
        kernel.step(step)
        # A reply can be past the point where the connection has broken.
        if self.is_broken and self.process.chance.random() < 0.5:
            self._require_unbroken()

    def commit(self):
        if self._session or self.is_broken:
            self._is_committing = True
            kernel.step(Step.COMMIT)
            self._require_unbroken()
            self._is_committing = False
            self._end("COMMIT")
            self._await_reply(Step.COMMITTED)

    def cut(self, linger_s):
        """The client notices at once, and the server later. A COMMIT may yet arrive."""
        if self.is_broken:
            return
        self.is_broken = self.is_lingering = True
        self._postgres.unblocked.notify()
        arrives = self._is_committing and kernel.world.chance.random() < 0.5
        closing = partial(self.close, "COMMIT" if arrives else "ROLLBACK")
        kernel.spawn(closing, after_s=linger_s)

    def close(self, command="ROLLBACK"):
        self._end(command)
        if self in self._primary.connections:
            self._primary.connections.remove(self)

    def _end(self, command):
        effects, self.effects = self.effects, []
        if not (session := self._session):
            return
        if self.is_blocked():
            self._postgres.cancel(session)
        self._postgres.send(session, command)
        self._release_session()
        # Postgres answers the COMMIT of a failed transaction with ROLLBACK.
        kernel.note(outcome := session.result.command_status.decode())
        if outcome == "COMMIT":
            self._primary.on_commit(effects)

    def _release_session(self):
        self._postgres.take_back(self._session)
        self._session = None


class Pool:
    """Without a health check, its first connection after a failover is dead."""

    def __init__(self, primary):
        self.primary, self._server = primary, primary.started_at

    @contextmanager
    def begin(self):
        self.borrow()
        with self.primary.connect() as connection:
            yield connection
            connection.commit()

    def borrow(self):
        kernel.step(Step.BORROW)
        plan, process, primary = kernel.plan, kernel.process, self.primary
        is_dead, self._server = self._server != primary.started_at, primary.started_at
        if is_dead and not plan.is_pool_checked:
            kernel.note("gets a dead connection")
            raise OperationalError("the connection is lost")
        until = kernel.now + plan.pool_wait_s
        while (
            up_at := max(primary.down_until, process.no_database_until)
        ) > kernel.now:
            up_at += process.chance.uniform(0, plan.reconnect_s)
            kernel.sleep_until(min(up_at, until))
            if up_at > until:
                kernel.note("gets no connection")
                raise PoolTimeout("couldn't get a connection")
        self._server = primary.started_at


class AsyncConnection:
    def __init__(self, blocking):
        self.blocking = blocking

    async def call(self, work, *arguments):
        try:
            return await in_thread(work, *arguments)
        except asyncio.CancelledError:
            kernel.require_alive()
            self.blocking.cut(linger_s=0)
            raise


class AsyncPool:
    def __init__(self, primary):
        self._blocking = Pool(primary)

    @asynccontextmanager
    async def begin(self):
        await in_thread(self._blocking.borrow)
        with self._blocking.primary.connect() as blocking:
            yield (connection := AsyncConnection(blocking))
            await connection.call(blocking.commit)


def _run(connection, steps, **_options):
    return connections._loop(connections._cached(steps, connection), connection.execute)


async def _run_async(connection, steps, **_options):
    execute = partial(connection.call, connection.blocking.execute)
    return await connections._async_loop(
        connections._cached(steps, connection), execute
    )


def install():
    """Add these classes to the libraries that the product supports."""
    library = transactions._Library
    for connection, pool, run in (
        (Connection, Pool, _run),
        (AsyncConnection, AsyncPool, _run_async),
    ):
        [name, *_], is_async = connections.class_names(connection), pool is AsyncPool
        connections._RUNNERS[name] = run
        transactions._LIBRARIES[name] = library(None, lambda _: True, is_async)
        transactions._LIBRARIES[connections.class_names(pool)[0]] = library(
            pool.begin, is_async=is_async, disconnect=lambda _: None
        )
