"""Rows of a query as raw bytes, in pieces of bounded size.

A server-side cursor alone bounds memory in rows, and one row may weigh a megabyte: a
FETCH of a thousand would be a gigabyte inside libpq. So each FETCH comes in libpq's
single-row mode: what is not taken yet waits in the socket, and at the server.

The values are the text that the server prints, untouched: psycopg would parse it.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from itertools import repeat
from typing import TYPE_CHECKING, Final

from psycopg import pq
from psycopg.errors import error_from_result

from slots.errors import ServerUnavailable
from slots.postgres import SCAN_LIMIT_S, translated

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from psycopg.pq.abc import PGresult

    from slots.postgres import Connection

PIECE_BYTES: Final = 1 << 20

_CURSOR: Final = b"walferry_rows"
_FIRST_ROWS: Final = 100
_MOST_ROWS: Final = 10_000
_READS_AT_ONCE: Final = 3
"""As many as empty what OpenSSL keeps back of a record, which the socket does not
tell."""

Values = tuple[bytes | None, ...]


async def pieces(
    connection: Connection, query: bytes, *, piece_bytes: int = PIECE_BYTES
) -> AsyncGenerator[list[Values], None]:
    """Yield a query's rows, in order, in lists of ``piece_bytes`` or one row more.

    The connection is inside a transaction. Nothing else may use it until the end, and
    it is of no more use when this is left before.
    """
    await connection.run(b"DECLARE %b NO SCROLL CURSOR FOR %b" % (_CURSOR, query))
    count = _FIRST_ROWS
    while True:
        rows: list[Values] = []
        size_bytes = row_count = fetched_bytes = 0
        async with aclosing(_fetch(connection.pgconn, count)) as fetched:
            async for row, row_bytes in fetched:
                rows.append(row)
                row_count += 1
                size_bytes += row_bytes
                fetched_bytes += row_bytes
                if size_bytes >= piece_bytes:
                    yield rows
                    rows, size_bytes = [], 0
        if rows:
            yield rows
        if row_count < count:
            break
        # As many as make a piece, so that little is under way when it is left early.
        average = max(1, fetched_bytes // row_count)
        count = min(max(piece_bytes // average, 1), _MOST_ROWS, count * 10)
    await connection.run(b"CLOSE " + _CURSOR)


async def _fetch(
    pgconn: pq.abc.PGconn, count: int
) -> AsyncGenerator[tuple[Values, int], None]:
    with translated():
        pgconn.send_query(b"FETCH FORWARD %d FROM %b" % (count, _CURSOR))
        pgconn.set_single_row_mode()
        if pgconn.flush():
            raise ServerUnavailable("the connection did not accept the query")
        while True:
            if pgconn.is_busy():
                await _filled(pgconn)
            result = pgconn.get_result()
            if result is None:
                return
            if result.status == pq.ExecStatus.SINGLE_TUPLE:
                yield _row(result)
            elif result.status != pq.ExecStatus.TUPLES_OK:
                raise error_from_result(result)


def _row(result: PGresult) -> tuple[Values, int]:
    row = tuple(map(result.get_value, repeat(0), range(result.nfields)))
    return row, sum(map(len, filter(None, row)))


async def _filled(pgconn: pq.abc.PGconn) -> None:
    """Return once libpq holds a whole result."""
    while True:
        for _ in range(_READS_AT_ONCE):
            pgconn.consume_input()
            if not pgconn.is_busy():
                return
        await _readable(pgconn.socket)


async def _readable(descriptor: int) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(descriptor, ready.set)
    try:
        async with asyncio.timeout(SCAN_LIMIT_S):
            await ready.wait()
    except TimeoutError as exc:
        raise ServerUnavailable(
            f"no response from the server for {SCAN_LIMIT_S:g} s"
        ) from exc
    finally:
        loop.remove_reader(descriptor)
