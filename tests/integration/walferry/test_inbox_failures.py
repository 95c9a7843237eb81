"""A message that keeps failing is parked, with no loss or reordering of events."""

import asyncio
import os
from typing import Any
lazy from collections.abc import Callable

import psycopg
import pytest
import sqlalchemy
from aiokafka import ConsumerRecord
from sqlalchemy.ext.asyncio import create_async_engine

from tests.services.transactions import LIBRARIES, opened, result, uri
from tests.waiting import eventually
from walferry import Inbox, UsageError
from walferry.inbox import Message
lazy from cdc.local import LocalPostgres
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres
BILLING = Inbox("billing", attempts=2)


def event(name: str, key: str | None = "4711") -> Message:
    """Return a message with binary content."""
    return Message(
        topic="orders",
        key=None if key is None else key.encode(),
        value=b"\xff\0",
        headers=(("id", name.encode()), ("odd", b"\xfe\0"), ("none", None)),
        ordered_by=None if key is None else f"orders {key}",
    )


class Consumer:
    """Applies and fails messages, each in its own transaction."""

    def __init__(self, database: Source, library: str = "psycopg, async") -> None:
        self.database = database
        self.library = library

    async def take(self, message: Any, inbox: Inbox = BILLING) -> bool:
        async with opened(self.library, self.database.dsn) as connection:
            return bool(await result(inbox.take(connection, message)))

    async def fail(self, message: Any, inbox: Inbox = BILLING) -> bool:
        """Take a message, roll back, and record the failure."""
        with pytest.raises(ZeroDivisionError):
            await self._take_and_roll_back(message, inbox)
        async with opened(self.library, self.database.dsn) as connection:
            error = ZeroDivisionError("by\0zero\udc00")
            return bool(await result(inbox.failed(connection, message, error)))

    async def _take_and_roll_back(self, message: Any, inbox: Inbox) -> None:
        async with opened(self.library, self.database.dsn) as connection:
            await result(inbox.take(connection, message))
            raise ZeroDivisionError

    async def parked(self, inbox: Inbox = BILLING) -> list[Any]:
        async with opened(self.library, self.database.dsn) as connection:
            return list(await result(inbox.parked(connection)))


@pytest.fixture
def consumer(database: Source) -> Consumer:
    return Consumer(database)


def ids(messages: list[Any]) -> list[str]:
    return [message.event_id for message in messages]


@pytest.mark.parametrize("library", LIBRARIES)
async def test_parked_messages_of_a_key_are_retried_in_order(
    database: Source, library: str
) -> None:
    consumer = Consumer(database, library)
    assert not await consumer.fail(event("a"))
    assert await consumer.fail(event("a"))

    assert not await consumer.take(event("b"))
    assert await consumer.take(event("other", key="1"))
    assert not await consumer.take(event("a"))
    a, b = await consumer.parked()
    assert (a.event_id, a.attempts, a.error) == ("a", 2, "ZeroDivisionError: byzero?")
    assert (b.event_id, b.attempts, b.error) == ("b", 0, None)
    sent = event("a")
    assert (a.topic, a.key, a.value) == (sent.topic, sent.key, sent.value)
    assert a.headers == sent.headers

    assert not await consumer.take(b)
    assert await consumer.take(a)
    assert await consumer.take(b)
    assert await consumer.parked() == []
    assert not await consumer.take(event("a"))
    assert await consumer.take(event("c"))


async def test_success_clears_the_failure_count(consumer: Consumer) -> None:
    assert not await consumer.fail(event("a"))

    assert await consumer.take(event("a"))

    query = "SELECT count(*) FROM walferry_inbox_failed"
    assert await consumer.database.value(query) == 0


async def test_parked_message_that_fails_again_stays_parked(
    consumer: Consumer,
) -> None:
    await consumer.fail(event("a"))
    await consumer.fail(event("a"))
    [parked] = await consumer.parked()

    assert await consumer.fail(parked, Inbox("billing", attempts=9))

    [again] = await consumer.parked()
    assert (again.event_id, again.attempts) == ("a", 3)


async def test_failure_after_the_commit_parks_nothing(consumer: Consumer) -> None:
    """For example, when acknowledging the message fails."""
    assert await consumer.take(event("a"))

    assert await consumer.fail(event("a"), Inbox("billing", attempts=1))

    assert await consumer.parked() == []


@pytest.mark.parametrize("library", LIBRARIES)
async def test_recording_a_failure_before_the_rollback_raises(
    database: Source, library: str
) -> None:
    """A commit would then record the event as applied without its effect."""
    async with opened(library, database.dsn) as connection:
        await result(BILLING.take(connection, event("a")))
        with pytest.raises(UsageError, match="roll it back"):
            await result(BILLING.failed(connection, event("a"), "no"))


async def test_duplicate_of_an_applied_message_is_not_parked_behind_a_later_one(
    consumer: Consumer,
) -> None:
    assert await consumer.take(event("a"))
    await consumer.fail(event("b"))
    await consumer.fail(event("b"))

    assert not await consumer.take(event("a"))

    assert ids(await consumer.parked()) == ["b"]


async def test_key_is_not_blocked_without_park_key(
    consumer: Consumer,
) -> None:
    unordered = Inbox("billing", attempts=1, park_key=False)
    await consumer.fail(event("a"), unordered)
    await consumer.fail(event("b"), unordered)

    assert await consumer.take(event("c"), unordered)

    parked = await consumer.parked(unordered)
    assert ids(parked) == ["a", "b"]
    assert await consumer.take(parked[1], unordered)


async def test_message_with_a_long_key_can_be_parked(consumer: Consumer) -> None:
    """Otherwise the consumer could neither apply it nor continue."""
    key = os.urandom(10_000)
    record = ConsumerRecord(
        "orders", 0, 1, 0, 0, key, b"{}", None, 0, 2, (("id", b"a"),)
    )

    assert await consumer.fail(record, Inbox("billing", attempts=1))
    assert not await consumer.take(record)


async def test_messages_without_a_key_are_never_blocked(consumer: Consumer) -> None:
    inbox = Inbox("billing", attempts=1)
    await consumer.fail(event("a", key=None), inbox)
    await consumer.fail("by its id", inbox)

    assert await consumer.take(event("b", key=None))

    parked = await consumer.parked()
    assert ids(parked) == ["a", "by its id"]
    assert await consumer.take(parked[1])


async def test_take_all_parks_messages_of_a_blocked_key(
    consumer: Consumer,
) -> None:
    await consumer.fail(event("b"), Inbox("billing", attempts=1))
    batch = [event("d"), event("other", key="1"), event("c"), event("b")]

    async with opened("asyncpg", consumer.database.dsn) as connection:
        assert await BILLING.take_all(connection, batch) == [batch[1]]

    parked = await consumer.parked()
    assert ids(parked) == ["b", "d", "c"]
    async with opened("asyncpg", consumer.database.dsn) as connection:
        with pytest.raises(UsageError, match="one by one"):
            await BILLING.take_all(connection, parked)


async def test_new_message_waits_for_a_retry_in_progress(
    consumer: Consumer,
) -> None:
    """Otherwise it would stay parked after its key had been unblocked."""
    dsn = consumer.database.dsn
    await consumer.fail(event("a"), Inbox("billing", attempts=1))
    [parked] = await consumer.parked()

    async with await psycopg.AsyncConnection.connect(dsn) as retrying:
        assert await BILLING.take(retrying, parked)
        later = asyncio.create_task(consumer.take(event("b")))
        await eventually(
            lambda: consumer.database.value(
                "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
                " AND datname = current_database()"
            ),
            what="the new message waits",
        )
        await retrying.commit()

        assert await later


async def test_event_applied_by_another_consumer_blocks_nothing(
    consumer: Consumer,
) -> None:
    """A partition was reassigned while its old consumer counted the last failure."""
    dsn = consumer.database.dsn
    async with await psycopg.AsyncConnection.connect(dsn) as new_owner:
        assert await BILLING.take(new_owner, event("a"))
        async with await psycopg.AsyncConnection.connect(dsn) as old_owner:
            inbox = Inbox("billing", attempts=1)
            assert await inbox.failed(old_owner, event("a"), "no")

    assert await consumer.take(event("b"))

    [parked] = await consumer.parked()
    assert not await consumer.take(parked)
    assert await consumer.parked() == []


async def test_prune_drops_failures_that_were_never_redelivered(
    consumer: Consumer,
) -> None:
    await consumer.fail(event("tried"))
    await consumer.fail(event("parked", key="1"), Inbox("billing", attempts=1))
    await consumer.database.execute(
        "UPDATE walferry_inbox_failed SET failed_at = now() - interval '1 year'"
    )

    async with opened("asyncpg", consumer.database.dsn, begin=False) as connection:
        assert await BILLING.prune(connection) == 0

    left = await consumer.database.fetch("SELECT event_id FROM walferry_inbox_failed")
    assert left == [{"event_id": "parked"}]


async def test_async_migration_creates_the_tables(database: Source) -> None:
    """With asyncpg, a migration can run only one statement at a time."""
    engine = create_async_engine(uri(database.dsn, "postgresql+asyncpg"))
    async with engine.begin() as connection:
        await connection.execute(sqlalchemy.text('CREATE SCHEMA "B"'))
        await connection.execute(sqlalchemy.text(Inbox.create_table("B")))
    await engine.dispose()

    assert await Consumer(database).take("a", Inbox("billing", schema="B"))


def test_acknowledged_events_survive_a_postgres_crash(
    hasty_server: LocalPostgres,
) -> None:
    """Durability is required even with synchronous_commit off."""
    inbox = Inbox("billing", attempts=1)

    def crash_after(step: Callable[[psycopg.Connection], bool]) -> tuple[Any, ...]:
        with psycopg.connect(hasty_server.dsn()) as connection:
            assert step(connection)
        hasty_server.kill()
        hasty_server.start()
        with psycopg.connect(hasty_server.dsn()) as connection:
            count = "SELECT (SELECT count(*) FROM {}), (SELECT count(*) FROM {})"
            names = "walferry_inbox", "walferry_inbox_failed"
            return connection.execute(count.format(*names)).fetchone() or ()

    assert crash_after(lambda one: inbox.take(one, event("a"))) == (1, 0)
    assert crash_after(lambda one: inbox.failed(one, event("b"), "no")) == (1, 1)
    assert crash_after(lambda one: not inbox.take(one, event("c"))) == (1, 2)


async def test_event_is_parked_at_its_first_failure_if_its_key_has_a_parked_event(
    consumer,
) -> None:
    await consumer.fail(event("a"), Inbox("billing", attempts=1))
    assert not await consumer.fail(event("b"))

    assert not await consumer.take(event("b"))

    assert ids(await consumer.parked()) == ["a", "b"]


# What version 0.1.0 left behind after acknowledging such an event.
STRANDED = """
INSERT INTO walferry_inbox_failed
    (consumer, event_id, is_parked, attempts, failed_at, ordered_by, topic, headers)
VALUES
    ('billing', 'b', false, 1, '2020-01-01', 'orders 4711', 'orders', '[["id", "b"]]')
"""


async def test_failure_stored_by_release_0_1_0_survives_pruning_and_retries_in_order(
    consumer,
) -> None:
    await consumer.database.execute(STRANDED)
    async with opened("asyncpg", consumer.database.dsn, begin=False) as connection:
        await BILLING.prune(connection)

    assert not await consumer.take(event("c"))

    b, c = await consumer.parked()
    assert [await consumer.take(one) for one in (c, b, c)] == [False, True, True]


async def test_redelivery_of_an_old_failure_is_applied(consumer) -> None:
    await consumer.database.execute(STRANDED)

    assert await consumer.take(event("b"))
    assert await consumer.parked() == []
