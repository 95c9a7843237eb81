"""A service's tests see what their own transaction has emitted."""

from __future__ import annotations

import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from tests.services.transactions import LIBRARIES, opened, result
from walferry import emit
from walferry.testing import assert_emitted, emitted

if TYPE_CHECKING:
    from pathlib import Path

    from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize("library", LIBRARIES)
async def test_uncommitted_events_are_listed_in_order(
    database: Source, library: str
) -> None:
    async with opened(library, database.dsn) as connection:
        for number in range(20):
            await result(
                emit(connection, "order", number, "OrderPlaced", {"n": number})
            )
        await result(emit(connection, "order", 7, "OrderPaid", None))

        events = await result(emitted(connection))
        assert [event.key for event in events] == [*map(str, range(20)), "7"]
        event = await result(assert_emitted(connection, "OrderPlaced", key=7))
        assert event.payload == {"n": 7}
        with pytest.raises(
            AssertionError, match="expected 1 matching 'OrderPaid' event, found 0"
        ):
            await result(assert_emitted(connection, "OrderPaid", key=8))
        with pytest.raises(
            AssertionError, match="expected 1 matching 'OrderPlaced' event, found 20"
        ):
            await result(assert_emitted(connection, "OrderPlaced"))


def test_fixture_uses_the_tests_connection(database: Source, tmp_path: Path) -> None:
    """Run pytest in a project that only defines outbox_connection."""
    (tmp_path / "test_shop.py").write_text(f"""
import psycopg
import pytest
from walferry import emit

@pytest.fixture
def outbox_connection():
    with psycopg.connect({database.dsn!r}) as connection:
        yield connection
        connection.rollback()

def test_an_order(outbox, outbox_connection):
    emit(outbox_connection, "order", 1, "OrderPlaced", {{"total": 5}})
    assert outbox.assert_emitted("OrderPlaced").payload == {{"total": 5}}

def test_nothing_is_left_of_the_test_before(outbox):
    assert outbox.events() == []
""")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "walferry.pytest", tmp_path],
        cwd=tmp_path,
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "2 passed" in done.stdout, done.stdout + done.stderr
