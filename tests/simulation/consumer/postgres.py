"""A real Postgres, in which only one session makes progress at a time.

The product's SQL runs as written, except that its clocks and timeouts become settings.
Locks are real, and a statement that waits for one stays in Postgres. Cancelling and
repeating it would give it a new snapshot, which hides the races of READ COMMITTED.
"""

import re
import select
from functools import cache

from psycopg import errors, pq
from psycopg.adapt import Transformer

from tests.simulation.consumer.kernel import Signal
from walferry import Inbox
from walferry.inbox.tables import SCHEMA, in_schema

_TABLES = in_schema(SCHEMA)
_CLOCKS = {
    "now": re.compile(r"(pg_catalog\.)?\b(now|clock_timestamp)\(\)"),
    "started": re.compile(r"(pg_catalog\.)?\bpg_postmaster_start_time\(\)"),
}
_TIMEOUT = re.compile(r"set_config\('(\w+_timeout)'")
# Deadlocks are found in virtual time.
_SETTINGS = """
SET deadlock_timeout = '1h'; SET plan_cache_mode = force_generic_plan; SET jit = off
"""
# After TRUNCATE, each session plans its statements again, so DELETE is mostly quicker.
_TRUNCATE_EVERY = 25
_USUAL_STATEMENT_S = 0.003


@cache
def on_virtual_time(sql):
    for name, call in _CLOCKS.items():
        sql = call.sub(f"to_timestamp(current_setting('virtual.{name}')::float8)", sql)
    return _TIMEOUT.sub(r"set_config('virtual.\1'", sql)


class Session:
    """A real connection, which can send a statement without waiting for its result.

    Attributes:
        prepared: the name of each statement that it has prepared.

    """

    def __init__(self, dsn):
        self._libpq, self._codec = pq.PGconn.connect(dsn.encode()), Transformer()
        self.pid, self.socket = self._libpq.backend_pid, self._libpq.socket
        self.prepared, self.result = {}, None
        self.ask(_SETTINGS)

    def literal(self, value):
        return "NULL" if value is None else self._codec.as_literal(value).decode()

    def send(self, sql):
        self._libpq.send_query(sql.encode())

    def receive(self):
        while (result := self._libpq.get_result()) is not None:
            self.result = result

    def rows(self):
        if self.result.status == pq.ExecStatus.FATAL_ERROR:
            raise errors.error_from_result(self.result)
        self._codec.set_pgresult(self.result)
        return self._codec.load_rows(0, self.result.ntuples, tuple)

    def ask(self, sql):
        self.send(sql)
        self.receive()
        return self.rows()


class Postgres:
    """Lends sessions, and knows which of them wait for a lock.

    Attributes:
        ask: returns the rows of a statement, at once and unseen by the product.
        blocked: the sessions whose statement waits for a lock.
        unblocked: notified when such a statement has ended.

    """

    def __init__(self, dsn):
        self._dsn, self._admin = dsn, Session(dsn)
        self._idle, self._lent, self._clearings = [], 0, 0
        self._blockers = {}  # by process id
        self.ask, self.blocked, self.unblocked = self._admin.ask, [], Signal()
        tables = Inbox.create_table().replace("CREATE TABLE", "CREATE UNLOGGED TABLE")
        self.ask(on_virtual_time(tables))

    def clear(self):
        self._clearings += 1
        command = "DELETE FROM" if self._clearings % _TRUNCATE_EVERY else "TRUNCATE"
        self.ask(";".join(f"{command} {table}" for table in _TABLES))
        self.ask("SELECT setval('walferry_inbox_failed_number_seq', 1)")

    def back_up(self):
        """Return the committed rows of each table, as JSON."""
        rows = "(SELECT coalesce(json_agg(t ORDER BY t::text), '[]')::text FROM {} t)"
        return self.ask(f"SELECT {', '.join(map(rows.format, _TABLES))}")[0]

    def restore(self, backup):
        for table, rows in zip(_TABLES, backup, strict=True):
            self.ask(f"""
                DELETE FROM {table};
                INSERT INTO {table} OVERRIDING SYSTEM VALUE SELECT *
                FROM json_populate_recordset(NULL::{table}, {self._admin.literal(rows)})
            """)

    def lend(self):
        self._lent += 1
        return self._idle.pop() if self._idle else Session(self._dsn)

    def take_back(self, session):
        self._lent -= 1
        self._idle.append(session)

    def send(self, session, sql):
        """Return once the statement has ended, or its session is in ``blocked``."""
        session.send(sql)
        if self._lent == 1:  # no other session can have a lock
            session.receive()
        else:
            self._settle([*self.blocked, session], is_new=True)

    def cancel(self, session):
        """End the statement of a blocked session."""
        self.ask(f"SELECT pg_cancel_backend({session.pid})")
        session.receive()
        self._settle([one for one in self.blocked if one is not session], is_new=False)

    def is_deadlocked(self, session):
        awaited = {*self._blockers[session.pid]}
        for _ in self.blocked:
            awaited |= {pid for one in awaited for pid in self._blockers.get(one, ())}
        return session.pid in awaited

    def _settle(self, running, *, is_new):
        """Wait in real time until each statement has ended, or waits for a lock."""
        wait_s = _USUAL_STATEMENT_S * is_new
        while running:
            ready, _, _ = select.select([one.socket for one in running], [], [], wait_s)
            for session in [one for one in running if one.socket in ready]:
                session.receive()
                running.remove(session)
            if not ready and self._are_blocked(running):
                break
            wait_s = 0 if ready else _USUAL_STATEMENT_S
        if any(session not in running for session in self.blocked):
            self.unblocked.notify()
        self.blocked = running

    def _are_blocked(self, sessions):
        pids = [session.pid for session in sessions]
        query = f"SELECT pid, pg_blocking_pids(pid) FROM unnest(ARRAY{pids}) AS pid"
        self._blockers = dict(self.ask(query))
        return all(self._blockers.values())
