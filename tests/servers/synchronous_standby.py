"""A client that Postgres takes for a physical standby, and that a test can stall."""

import asyncio
import time
from contextlib import contextmanager, suppress

import psycopg

from cdc.wal.frames import WAL_DATA_HEADER, status_update
from walferry_base.lsn import Lsn

NAME = "standby_1"


class SynchronousStandby:
    """Acknowledges the WAL that it receives, and stores none.

    Attributes:
        lag_s: how long it waits before each acknowledgement.
        report_s: how often it reports while no WAL arrives.

    """

    def __init__(self, dsn):
        self._dsn = dsn
        self._is_stalled = False
        self.lag_s, self.report_s = 0.0, 0.2

    async def __aenter__(self):
        self._connection = await psycopg.AsyncConnection.connect(
            self._dsn, replication="true", application_name=NAME, autocommit=True
        )
        system = await (await self._connection.execute("IDENTIFY_SYSTEM")).fetchone()
        at = system[2] if isinstance(system[2], str) else system[2].decode()
        self._connection.pgconn.exec_(f"START_REPLICATION PHYSICAL {at}".encode())
        self._task = asyncio.create_task(self._follow(Lsn.parse(at)))
        return self

    async def __aexit__(self, *_exc):
        self._task.cancel()
        with suppress(asyncio.CancelledError):
            await self._task
        await self._connection.close()

    @contextmanager
    def stalled(self):
        """Stay connected, but acknowledge nothing new during the block."""
        self._is_stalled = True
        try:
            yield
        finally:
            self._is_stalled = False

    async def _follow(self, received):
        pgconn, flushed = self._connection.pgconn, received
        with suppress(psycopg.OperationalError):  # the server has stopped
            while True:
                pgconn.consume_input()
                while (frame := pgconn.get_copy_data(1))[0] > 0:
                    size, data = frame
                    received = int.from_bytes(data[1:9])
                    received += size - WAL_DATA_HEADER if data[:1] == b"w" else 0
                await asyncio.sleep(self.lag_s)
                flushed = flushed if self._is_stalled else received
                now_us = time.time_ns() // 1000
                pgconn.put_copy_data(
                    status_update(received=flushed, confirmed=flushed, now_us=now_us)
                )
                pgconn.flush()
                await _readable(pgconn.socket, self.report_s)


async def _readable(descriptor, limit_s):
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    timer = loop.call_later(limit_s, ready.set)
    loop.add_reader(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        timer.cancel()
        loop.remove_reader(descriptor)
