"""``Inbox.fill()`` against a plain copy, beside a small and a large outbox."""

import asyncio
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import batched, product
from typing import Any, Final, NamedTuple, override
lazy from collections.abc import Callable

import psycopg

from bench.table import Table, number
from cdc.local import LocalPostgres
from walferry import Inbox
from walferry.outbox import create_table
from walferry.testing import make_message
lazy from bench.session import Session

type Connection = psycopg.Connection[Any]
type Copy = Callable[[Connection, Connection, list[int]], None]

_SMALL_OUTBOX: Final = 100
_HEAD: Final = (
    *("keys", "outbox rows", "of those keys", "written by"),
    *("plain keys/s", "fill keys/s", "ratio", "longest wait s"),
)
_NOTE: Final = (
    "psycopg, with fsync. Both call one function for up to 1,000 keys, which reads two"
    " integers for each, deletes, and writes them, as in the example or with COPY. The"
    " fill's time includes its scan and its check of the consumer, but not its pauses."
    " All outbox rows have the fill's type. The wait is that of another consumer, which"
    " applies an event every 20 ms."
)
_TABLES: Final = """
CREATE TABLE orders (id int PRIMARY KEY, total int);
CREATE TABLE projection (id int PRIMARY KEY, total int)
"""
_ORDERS: Final = "INSERT INTO orders SELECT n, n FROM generate_series(1, %s) AS n"
_EVENTS: Final = """
INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload)
SELECT uuidv7(), 'order', %s + n %% %s, 'Changed', '{"by": 1}'
FROM generate_series(1, %s) AS n
"""
_READ: Final = "SELECT id, total FROM orders WHERE id = ANY (%s)"
_DELETE: Final = "DELETE FROM projection WHERE id = ANY (%s)"
_CAUGHT_UP: Final = """
INSERT INTO walferry_inbox
SELECT 'search', id FROM outbox ORDER BY txid DESC, seq DESC LIMIT 100
"""


class _Size(NamedTuple):
    """With ``is_own``, the rows belong to the filled keys, so each id is recorded."""

    keys: int
    rows: int
    is_own: bool


class _Pauses(logging.Handler):
    """Reads the length of the pauses from the last line that a fill logs."""

    last: Any = None

    @override
    def emit(self, record: logging.LogRecord) -> None:
        self.last = record.args


async def fill(session: Session) -> None:
    """Measure 200,000 and two million keys, and as many outbox rows, by default."""
    report, large = session.report, session.options.events * 4
    table = Table(title="Inbox.fill()", head=_HEAD, notes=[_NOTE])
    sizes = [
        _Size(keys, rows, is_own)
        for keys in (large // 10, large)
        for rows, is_own in ((_SMALL_OUTBOX, True), (large, False), (keys, True))
    ]
    with (
        closing(LocalPostgres("18", settings={"fsync": "on"})) as postgres,
        report.table(table),
    ):
        await asyncio.to_thread(postgres.start)
        waits = []
        for size, how in product(sizes, _COPIES):
            plain_s, fill_s, wait_s = await asyncio.to_thread(
                _measure, postgres.dsn(), size, _COPIES[how]
            )
            counts = f"{size.keys:,}", f"{size.rows:,}", f"{size.rows * size.is_own:,}"
            figures = size.keys / plain_s, size.keys / fill_s, plain_s / fill_s, wait_s
            table.add(*counts, how, *map(number, figures))
            seconds = {"copy": how, "plain_s": plain_s, "fill_s": fill_s}
            report.keep("fill", size._asdict() | seconds)
            what = "fill / plain copy: {} keys, {} rows, {} theirs, {}"
            report.target(what.format(*counts, how), plain_s / fill_s, least=0.5)
            waits.append(wait_s)
        report.target("fill: another consumer's longest wait, s", max(waits), most=1)


def _measure(dsn: str, size: _Size, copy: Copy) -> tuple[float, float, float]:
    """Return the seconds of a plain copy, of a fill, and of the longest wait in it."""
    keys, log, pauses = (
        range(1, size.keys + 1),
        logging.getLogger("walferry"),
        _Pauses(),
    )
    with (
        psycopg.connect(dsn, autocommit=True) as shop,
        psycopg.connect(dsn, autocommit=True) as search,
    ):

        def copy_plainly() -> None:
            for batch in batched(keys, 1000, strict=False):
                with search.transaction():
                    copy(search, shop, list(batch))

        def copy_by_fill() -> None:
            Inbox("search").fill(
                *(search, shop, copy),
                aggregate_type="order",
                types=["Changed"],
                keys=keys,
            )

        _load(shop, size)
        plain_s, _ = _timed(dsn, copy_plainly)
        shop.execute("TRUNCATE projection")
        log.setLevel(logging.INFO)
        log.addHandler(pauses)
        try:
            fill_s, wait_s = _timed(dsn, copy_by_fill)
        finally:
            log.removeHandler(pauses)
            log.setLevel(logging.NOTSET)
        copied = shop.execute("SELECT count(*) FROM projection").fetchone()
        assert copied == (size.keys,)
    return plain_s, fill_s - pauses.last[-1], wait_s


def _load(shop: Connection, size: _Size) -> None:
    shop.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    for statement in create_table(), Inbox.create_table(), _TABLES:
        shop.execute(statement.encode())
    shop.execute(_ORDERS, [size.keys])
    first = 1 if size.is_own else size.keys + 1
    shop.execute(_EVENTS, [first, size.keys, size.rows])
    shop.execute(_CAUGHT_UP)
    shop.execute("VACUUM ANALYZE orders, outbox")
    shop.execute("CHECKPOINT")


def _by_inserts(search: Connection, shop: Connection, keys: list[int]) -> None:
    rows = shop.execute(_READ, [keys])
    search.execute(_DELETE, [keys])
    search.cursor().executemany("INSERT INTO projection VALUES (%s, %s)", rows)


def _by_copy(search: Connection, shop: Connection, keys: list[int]) -> None:
    rows = shop.execute(_READ, [keys])
    search.execute(_DELETE, [keys])
    with search.cursor().copy("COPY projection FROM STDIN") as table:
        for row in rows.fetchall():
            table.write_row(row)


_COPIES: Final = {"executemany": _by_inserts, "COPY": _by_copy}


def _timed(dsn: str, work: Callable[[], None]) -> tuple[float, float]:
    """Return the seconds of the work, and the longest for another consumer's event."""
    is_over = threading.Event()

    def consume() -> float:
        inbox, longest_s = Inbox("billing"), 0.0
        with psycopg.connect(dsn) as connection:
            while not is_over.wait(0.02):
                began = time.monotonic()
                inbox.process(connection, make_message("Paid", {}), lambda *_: None)
                longest_s = max(longest_s, time.monotonic() - began)
        return longest_s

    with ThreadPoolExecutor(1) as thread:
        consuming, began = thread.submit(consume), time.monotonic()
        try:
            work()
        finally:
            is_over.set()
        return time.monotonic() - began, consuming.result()
