"""Runs the sink contract suite for the SQLite sink of docs/own-sink.md.

Install ``pytest`` and ``pytest-asyncio``, and save this next to ``shop_sink.py``.
"""

import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from cdc.local import LocalPostgres
from cdc.testing.contract import Destination, SinkContract


@pytest.fixture(scope="session")
def postgres_dsn() -> Iterator[str]:
    # Or yield the DSN of a superuser on any test server with wal_level=logical.
    with LocalPostgres("18") as server:
        yield server.dsn()


class TestShopSink(SinkContract):
    """Tells the suite how to read the sink, and how to interrupt it."""

    @pytest.fixture
    def destination(self, tmp_path: Path) -> Iterator[Destination]:
        # The relay runs in tmp_path.
        async def received() -> list[str]:
            rows = db.execute("SELECT id FROM events ORDER BY rowid")
            return [event_id for (event_id,) in rows]

        @asynccontextmanager
        async def outage() -> AsyncIterator[None]:
            db.execute("ALTER TABLE events RENAME TO hidden")
            yield
            db.execute("ALTER TABLE hidden RENAME TO events")

        with closing(sqlite3.connect(tmp_path / "events.db")) as db:
            settings = {"CDC_SINK": "shop_sink:Sink"}
            yield Destination(settings=settings, received=received, outage=outage)
