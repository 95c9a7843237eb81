"""The releases in docs/changing-payloads.md understand each other's events."""

import psycopg
import pytest

from tests.guides import blocks
from walferry import Inbox
from walferry.outbox import create_table
from walferry.testing import emitted

pytestmark = pytest.mark.postgres

PAGE = "docs/changing-payloads.md"


def release(step):
    """Return the functions of both services after that many of the page's steps."""
    names = {}
    for block in blocks(PAGE, "python")[: step + 1]:
        exec(block, names)  # noqa: S102 - our own manual
    return names


def billed(connection):
    return sorted(cents for (cents,) in connection.execute("TABLE invoice"))


@pytest.fixture
async def connection(source_of):
    """A database with an event from before the change, from step 1 and from step 3."""
    database = await source_of()
    for table in create_table(), Inbox.create_table():
        await database.execute(table)
    await database.execute("CREATE TABLE invoice (cents int)")
    with psycopg.connect(database.dsn, autocommit=True) as opened:
        for step, cents in (0, 1200), (1, 1350), (3, 1499):
            with opened.transaction():
                release(step)["announce"](opened, step, cents)
        yield opened


def test_new_consumer_applies_the_events_of_every_release(connection):
    inbox = Inbox("billing", attempts=1)

    for event in emitted(connection):
        inbox.process(connection, event, release(2)["bill"])

    assert billed(connection) == [1200, 1350, 1499]
    assert connection.execute(*blocks(PAGE, "sql")).fetchall() == [(1,)]


def test_overlooked_consumer_parks_new_events_until_it_is_deployed(connection):
    inbox, old = Inbox("billing", attempts=1), release(0)["bill"]

    results = [inbox.process(connection, one, old) for one in emitted(connection)]
    inbox.retry_parked(connection, release(2)["bill"])

    assert results == ["applied", "applied", "parked"]
    assert billed(connection) == [1200, 1300, 1499]
