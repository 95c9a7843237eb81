"""Finds the outbox's events by key, for which Postgres has no index.

A fill may only read the producer's database. So it scans the outbox once, into a
temporary SQLite file. From then on, it adds only the rows of transactions that the
previous snapshot lacked, which the index on ``txid`` finds at once.
"""

# ruff: noqa: S608 - statements are composed from constants

import json
import sqlite3
from collections.abc import Iterable
from typing import Final, NamedTuple, Self

from walferry.connections import Query, Steps
from walferry.errors import UsageError
from walferry.event import key_text
from walferry.outbox import quoted

IS_SELECTED: Final = """
CAST(aggregatetype AS text) = $1 AND CAST(type AS text) = ANY (CAST($2 AS text[]))
"""
IS_PAST: Final = "txid < pg_snapshot_xmax(pg_current_snapshot())"
"""False for rows that were restored from a cluster with higher transaction ids."""

_PAGE: Final = 10_000
# NOT DEFERRABLE fails if a hook's query has taken the snapshot too early.
_ONE_SNAPSHOT: Final = (
    "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY, NOT DEFERRABLE"
)
# Row security then raises, instead of making a hidden row look deleted.
_BEGIN: Final = """
SELECT pg_is_in_recovery(), date_part('epoch', pg_postmaster_start_time()),
    CAST(pg_current_snapshot() AS text), set_config('row_security', 'off', true),
    set_config('lock_timeout', $1, true), set_config('statement_timeout', $2, true),
    set_config('enable_seqscan', $3, true),
    set_config('idle_in_transaction_session_timeout', '60s', true)
"""
_COLUMNS: Final = "id", "aggregatetype", "aggregateid", "type", "txid", "seq"
_LAYOUT: Final = """
SELECT CAST(attname AS text), EXISTS (
    SELECT FROM pg_catalog.pg_index WHERE indrelid = attrelid AND indkey[0] = attnum
)
FROM pg_catalog.pg_attribute WHERE attrelid = to_regclass(CAST($1 AS text))
"""
_DECLARE: Final = "DECLARE walferry_fill NO SCROLL CURSOR FOR"
_ALL: Final = f"""{_DECLARE}
SELECT CAST(aggregateid AS text), CAST(id AS text) FROM {{outbox}} WHERE {IS_SELECTED}
"""
# With IS TRUE, Postgres hashes the keys. A join could compare each row with each key.
_OF_KEYS: Final = f"""{_ALL} AND (CAST(aggregateid AS text) IN (
    SELECT json_array_elements_text(CAST(CAST($3 AS text) AS json))
)) IS TRUE
"""
# Other events become rows without a key, so that a page takes a limited time.
_ROWS: Final = f"""
SELECT CASE WHEN {IS_SELECTED} THEN CAST(aggregateid AS text) END, CAST(id AS text)
FROM {{outbox}} WHERE
"""
# Not from the snapshot's xmin on, which one long transaction would hold back.
_PREVIOUS: Final = "CAST(CAST($3 AS text) AS pg_snapshot)"
_NEW: Final = f"""{_DECLARE}
{_ROWS} txid >= pg_snapshot_xmax({_PREVIOUS}) AND {IS_PAST}
UNION ALL {_ROWS} txid = ANY (ARRAY(SELECT pg_snapshot_xip({_PREVIOUS})))
"""
_ALLOW_SCANS: Final = "SET LOCAL enable_seqscan TO DEFAULT"
_FETCH: Final = f"FETCH {_PAGE} FROM walferry_fill"
_CLOSE: Final = "CLOSE walferry_fill"

_CREATE: Final = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -32000;
CREATE TABLE event (key TEXT NOT NULL, id TEXT, PRIMARY KEY (key, id)) WITHOUT ROWID;
"""
# This also ignores a row without a key.
_ADD: Final = "INSERT OR IGNORE INTO event VALUES (?, ?)"
_FIND: Final = """
SELECT (SELECT group_concat(id) FROM event WHERE event.key = given.value)
FROM json_each(?) AS given
"""


class Selection(NamedTuple):
    """The events that a copy replaces. ``outbox`` is their table's quoted name."""

    outbox: str
    aggregate_type: str
    types: list[str]

    @classmethod
    def of(cls, table: str, aggregate_type: str, types: Iterable[str]) -> Self:
        names = [] if isinstance(types, str) else [key_text(name) for name in types]
        if not names or "*" in names:
            raise UsageError(
                "list each event type that the copy replaces, as in types=['ItemAdded']"
            )
        return cls(quoted(table), key_text(aggregate_type), names)

    def query(self, sql: str, *more: object, has_rows: bool = True) -> Query:
        """Complete a statement that contains ``{outbox}`` and :data:`IS_SELECTED`."""
        values = self.aggregate_type, self.types, *more
        return Query(sql.format(outbox=self.outbox), values, has_rows=has_rows)


class OutboxIndex:
    """The selected events' ids by key, as of the latest snapshot that it has read.

    :meth:`build` and :meth:`update` must each come first in a transaction of the
    producer's database, which then keeps their snapshot.
    """

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._started_at, self._snapshot = 0.0, ""
        # SQLite deletes the file at once, so even a kill leaves nothing. Asynchronous
        # frameworks may resume a coroutine in another thread.
        self._file = sqlite3.connect("", check_same_thread=False)
        self._file.executescript(_CREATE)

    def close(self) -> None:
        self._file.close()

    def build(self, keys: list[str] | None) -> Steps[None]:
        """Scan the outbox for these keys, or else for all."""
        snapshot = yield from self._begin("10s", "1h", "on")
        yield from self._require_layout()
        if keys is None:
            yield self._selection.query(_ALL, has_rows=False)
        else:
            yield self._selection.query(_OF_KEYS, _as_json(keys), has_rows=False)
        while not (yield from self._read_page(snapshot)):
            pass

    def update(self, lock_timeout: str, *, is_hurried: bool) -> Steps[bool]:
        """Add what has been committed since the previous snapshot.

        With ``is_hurried``, give up after one page. Returns whether it has read all.
        """
        # After a bulk insert, the statistics promise many rows for any transaction.
        snapshot = yield from self._begin(lock_timeout, "60s", "off")
        yield self._selection.query(_NEW, self._snapshot, has_rows=False)
        yield Query(_ALLOW_SCANS, has_rows=False)
        while not (yield from self._read_page(snapshot)):
            if is_hurried:
                return False
        return True

    def ids_of(self, keys: list[str], enough: int) -> tuple[int, list[str]]:
        """Collect keys' ids until there are ``enough``; also return how many keys."""
        count, ids = 0, list[str]()
        for (joined,) in self._file.execute(_FIND, [_as_json(keys)]):
            count += 1
            if joined:
                ids += joined.split(",")
                if len(ids) >= enough:
                    break
        return count, ids

    def _begin(self, lock_timeout: str, timeout: str, seqscan: str) -> Steps[str]:
        yield Query(_ONE_SNAPSHOT, has_rows=False)
        settings = lock_timeout, timeout, seqscan
        [(is_standby, started_at, snapshot, *_)] = yield Query(_BEGIN, settings)
        if is_standby:
            raise UsageError(
                "a standby can lack events that the consumer has applied: give fill()"
                " the producer's primary"
            )
        self._started_at = self._started_at or started_at
        if started_at != self._started_at:  # it may use some transaction ids again
            raise RuntimeError(
                "the producer's database has restarted or failed over: repeat the fill"
            )
        return str(snapshot)

    def _require_layout(self) -> Steps[None]:
        outbox = self._selection.outbox
        is_indexed: dict[str, bool] = dict((yield Query(_LAYOUT, (outbox,))))
        if not is_indexed:
            raise UsageError(
                f"the producer's database has no table {outbox}: pass the consumer's"
                " database first, and name another outbox with table="
            )
        if not (set(_COLUMNS) <= set(is_indexed) and is_indexed["txid"]):
            raise UsageError(
                f"fill() needs the columns {', '.join(_COLUMNS)} in {outbox}, and an"
                " index on txid: 'cdc init --upgrade' adds txid, seq and that index"
            )

    def _read_page(self, snapshot: str) -> Steps[bool]:
        """Add the cursor's next rows, and return whether they were its last."""
        rows = yield Query(_FETCH)
        try:
            self._file.executemany(_ADD, rows)
        except sqlite3.OperationalError as error:
            raise OSError(
                f"fill() cannot write its temporary file ({error}): set SQLITE_TMPDIR"
                " to a directory with 100 bytes of space for each outbox row"
            ) from error
        if is_last := len(rows) < _PAGE:
            self._snapshot = snapshot
        return is_last


def require_same_transaction() -> Steps[None]:
    """Fail unless the transaction of the last update is still open, and intact."""
    yield Query(_CLOSE, has_rows=False)


def _as_json(keys: list[str]) -> str:
    return json.dumps(keys, ensure_ascii=False)
