"""A stored event that kills the process is parked, and a healthy one is not."""

import asyncio

import psycopg
import pytest

from tests.integration.walferry.test_inbox_parked import (  # noqa: F401 - a fixture
    db,
    event,
    failed_ago,
    raising,
    succeed,
)
from tests.integration.walferry.test_inbox_queues import (  # noqa: F401 - fixtures
    is_async,
    redis_url,
    shop,
)
from tests.integration.walferry.test_inbox_sources import STORED, command, store
from tests.services.kafka_consumers import apply
from tests.services.queues import Rabbit, Redis
from tests.services.transactions import uri
from tests.waiting import eventually
from walferry import Inbox, TransientError, hold
from walferry.__main__ import main
from walferry.inbox import states

# ruff: noqa: F811 - fixtures
pytestmark = pytest.mark.postgres
ROWS = "SELECT event_id, is_parked, error FROM walferry_inbox_failed ORDER BY number"
PARKED = "SELECT array_agg(event_id) FROM walferry_inbox_failed WHERE is_parked"


class Death(BaseException):
    """Like SIGKILL, it leaves the inbox no chance to count it."""


def dies(db, pause_s):
    failed_ago(db, pause_s)
    try:
        Inbox("billing").retry_due(db, raising(Death))
    except Death:
        return True
    return False


def store_untried(db):
    inbox = Inbox("billing", attempts=1)
    inbox.process_many(db, [event("a0"), event("a1"), event("a2")], raising(KeyError))
    db.execute("DELETE FROM walferry_inbox_failed WHERE event_id = 'a0'")
    db.execute("UPDATE walferry_inbox_failed SET is_parked = false")


def test_three_deaths_park_an_event_with_its_key_for_ever_longer(db, database, capsys):
    store_untried(db)

    assert [dies(db, 1) for _ in range(5)] == [True, True, True, False, False]

    assert [row[:2] for row in db.execute(ROWS)] == [("a1", True), ("a2", True)]
    main(["inbox", "parked", "--all", "--dsn", uri(database.dsn)])
    assert "Unfinished" in capsys.readouterr().out.splitlines()[0]
    for pause_s in 16, 64, 256, 1024:
        assert (dies(db, pause_s / 2), dies(db, pause_s)) == (False, True)
    failed_ago(db, 4096)
    assert Inbox("billing").retry_due(db, succeed) == 2


@pytest.mark.parametrize("before", [hold, raising(KeyError)], ids=["held", "failed"])
def test_parked_event_that_begins_to_kill_rests_until_an_operator_asks(
    db, database, before
):
    Inbox("billing", attempts=1).process(db, event("a1"), {"*": before})
    retry = ["inbox", "retry", "billing", "--dsn", uri(database.dsn)]
    assert main(retry) == 0

    assert [dies(db, 5) for _ in range(4)] == [True, True, True, False]
    assert main(retry) == 0
    assert [dies(db, 5) for _ in range(2)] == [True, False]
    assert main(retry) == 0
    assert Inbox("billing").retry_due(db, succeed) == 1


def test_transient_errors_are_no_deaths(db):
    store_untried(db)

    for _ in range(6):
        failed_ago(db, 1)
        Inbox("billing").retry_due(db, raising(TransientError))

    assert db.execute(ROWS).fetchall() == [("a1", False, None), ("a2", False, None)]


def test_try_that_must_wait_for_an_earlier_event_is_no_death(db):
    inbox = Inbox("billing", attempts=1)
    inbox.process_many(db, [event("b1"), event("a0"), event("a1")], raising(KeyError))
    db.execute(
        "CREATE TABLE away AS TABLE walferry_inbox_failed;"
        " DELETE FROM walferry_inbox_failed WHERE event_id = 'a0'"
    )
    failed_ago(db, 3600)

    def store_a0(connection, _event):  # as another instance would, after the scan
        connection.execute(
            "INSERT INTO walferry_inbox_failed OVERRIDING SYSTEM VALUE"
            " SELECT * FROM away WHERE event_id = 'a0'"
        )

    assert inbox.retry_due(db, store_a0) == 1

    assert db.execute(ROWS).fetchall()[-1] == ("a1", True, None)


async def test_cancellations_are_no_deaths(db, database):
    store_untried(db)
    has_begun = asyncio.Event()

    async def wait(_connection, _event):
        has_begun.set()
        await asyncio.Future()

    async with await psycopg.AsyncConnection.connect(database.dsn) as connection:
        for _ in range(3):
            failed_ago(db, 1)
            has_begun.clear()
            task = asyncio.create_task(Inbox("billing").retry_due(connection, wait))
            await asyncio.wait_for(has_begun.wait(), 30)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    assert db.execute(ROWS).fetchall() == [("a1", False, None), ("a2", False, None)]


async def count_deaths(shop, queue, handler, **options):
    """Restart the consumer until it has parked an event."""
    for deaths in range(12):
        shop.inbox = Inbox("billing")
        try:
            async with shop.running(queue, handler, **options) as task:
                await eventually(lambda: task.done() or shop.inbox.status().parked, 60)
        except Death:
            continue
        return deaths
    pytest.fail("the consumer still dies")


@pytest.mark.rabbitmq
@pytest.mark.slow
async def test_crash_loop_on_a_quorum_queue_ends(shop, rabbitmq, topic):
    queue = Rabbit(rabbitmq.url, topic)
    queue.send("a1", "a2", "b1")

    def handler(connection, event):
        if event.id == "a1":
            raise Death
        return apply(connection, event)

    assert await count_deaths(shop, queue, handler) == 6

    assert await shop.effects(1) == ["b1"]
    assert await command(shop, "retry", "billing") == 0
    async with shop.running(queue):
        assert await shop.effects(3) == ["b1", "a1", "a2"]


@pytest.mark.redis
@pytest.mark.slow
@pytest.mark.parametrize("is_async", [True])
async def test_event_that_runs_beside_a_fatal_one_is_not_parked(shop, redis_url, topic):
    queue = Redis(redis_url, topic)
    queue.send("a1", "b1")
    await store(shop, queue, 2)

    async def handler(connection, event):
        # Each death comes while b1 is at work, if that runs at the same time.
        await asyncio.sleep(0.3 if event.id == "a1" else 1)
        if event.id == "a1":
            raise Death
        await apply(connection, event)

    await count_deaths(shop, queue, handler, concurrency=4, retry_delay_s=0.1)

    async with shop.running(queue, handler, concurrency=4):
        assert await shop.effects(1) == ["b1"]
    assert await shop.database.value(PARKED) == ["a1"]
    assert await shop.database.value(STORED) == 1


@pytest.mark.redis
@pytest.mark.parametrize("is_async", [True])
async def test_suspect_is_tried_alone(shop, redis_url, topic):
    """Otherwise a new event that kills the process would get it parked."""
    queue = Redis(redis_url, topic)
    queue.send("a1")
    await store(shop, queue, 1)
    await shop.database.execute(
        "UPDATE walferry_inbox_failed"
        " SET error = %s, failed_at = now() - interval '1 h'",
        states.unfinished_error(2),
    )
    queue.send(*(f"{key}{number}" for number in range(10) for key in "bcd"))
    running, companies = set(), []

    async def handler(connection, event):
        running.add(event.id)
        for _ in range(30 if event.id == "a1" else 3):
            companies.append(set(running))
            await connection.execute("SELECT pg_sleep(0.01)")
        running.remove(event.id)
        await apply(connection, event)

    async with shop.running(queue, handler, concurrency=4):
        await shop.effects(31)

    assert {len(company) for company in companies if "a1" in company} == {1}
    assert max(map(len, companies)) > 1


def test_listing_blames_no_earlier_event_for_the_first_of_a_key(db, database, capsys):
    store_untried(db)

    for is_suspect in False, False, True:
        main(["inbox", "parked", "--all", "--dsn", uri(database.dsn)])
        first, second, _ = capsys.readouterr().out.splitlines()
        assert ("for event" in first, "for event a1" in second) == (False, True)
        assert ("Unfinished" in first) == is_suspect
        assert dies(db, 1)


def test_requested_retry_is_left_to_the_instance_that_has_begun_it(db, database):
    """A second claim would replace the request, and could end both tries."""
    Inbox("billing", attempts=1).process(db, event("a0"), raising(KeyError))
    assert main(["inbox", "retry", "billing", "--dsn", uri(database.dsn)]) == 0
    assert dies(db, 0)  # for the other instances, this try is still running

    failed_ago(db, -60)
    assert Inbox("billing").retry_due(db, succeed) == 0
    failed_ago(db, 1)
    assert Inbox("billing").retry_due(db, succeed) == 1
