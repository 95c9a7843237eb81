"""Without bookmarks, a running consumer still notices that commits are lost."""

import asyncio
import json
import threading
import time
from contextlib import AsyncExitStack

import psycopg
import pytest

from tests.integration.walferry.test_inbox_queues import (  # noqa: F401 - fixtures
    MARKS,
    is_async,
    queue,
    redis_url,
    shop,
    sqs,
)
from tests.services.kafka_consumers import EFFECTS, apply
from tests.services.lost_commits import (
    USAGE,
    WAITS,
    back_up,
    has_effects,
    operate,
    restore,
    waits_for_operator,
)
from tests.services.patterns import returns
from tests.waiting import eventually
from walferry import Inbox, PermanentError

# ruff: noqa: F811 - fixtures
pytestmark = pytest.mark.postgres
RECORDED = """
SELECT (SELECT count(*) FROM walferry_inbox) + count(*) FROM walferry_inbox_failed
"""
DELAY_IDS = """
CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql
AS 'BEGIN PERFORM pg_advisory_xact_lock(ascii(NEW.event_id)); RETURN NEW; END';
CREATE TRIGGER delay BEFORE INSERT ON walferry_inbox
FOR EACH ROW WHEN (NEW.event_id LIKE '_3') EXECUTE FUNCTION delay()
"""
# The trigger runs as the claim commits, and so before the transaction that parks.
LOSE_ALL_AFTER_FATAL_CLAIM = """
UPDATE walferry_inbox_failed
SET is_parked = false, error =
    'Unfinished: the process has probably died in its handler (unfinished tries: 3)';
CREATE FUNCTION lose_all() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
    DELETE FROM walferry_inbox_failed;
    ALTER TABLE walferry_inbox RENAME TO lost;
    CREATE TABLE walferry_inbox (LIKE lost INCLUDING ALL);
    RETURN NULL;
END';
CREATE CONSTRAINT TRIGGER lose_all AFTER UPDATE ON walferry_inbox_failed
INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION lose_all()
"""
slow = pytest.mark.slow
on_redis = pytest.mark.parametrize(
    "queue", [pytest.param("redis", marks=MARKS["redis"])], indirect=True
)


@pytest.fixture(scope="session")
def rabbitmq_version():
    return ""


async def lose_a2(shop, queue, *, value=b"{}", then="SELECT"):
    queue.send("a1")
    await has_effects(shop.database, "a1")
    await back_up(shop.database)
    queue.send("a2", value=value)
    await returns(shop.database, RECORDED, 2)
    await restore(shop.database, then)
    queue.send("a3")


@pytest.mark.parametrize(
    ("queue", "is_async", "options"),
    [
        pytest.param("redis", False, {}, marks=MARKS["redis"]),
        pytest.param("redis", True, {"batch_size": 9}, marks=[MARKS["redis"], slow]),
        pytest.param("nats", False, {}, marks=[MARKS["nats"], slow]),
        pytest.param("rabbit", True, {"concurrency": 2}, marks=[MARKS["rabbit"], slow]),
        pytest.param("sqs", False, {"concurrency": 2}, marks=[MARKS["sqs"], slow]),
    ],
    indirect=["queue"],
)
async def test_consumer_waits_until_the_loss_is_accepted(shop, queue, options):
    database = shop.database
    async with shop.running(queue, **options):
        await lose_a2(shop, queue)
        await waits_for_operator(shop.inbox)

    async with shop.running(queue, inbox=(restarted := Inbox("billing")), **options):
        await waits_for_operator(restarted)
        assert "--accept-loss" in await operate(database, "status", code=WAITS)
        await operate(database, "rewind", "billing", code=USAGE)
        assert await database.value(EFFECTS) == ["a1"]

        await operate(database, "rewind", "billing", "--accept-loss")

        await has_effects(database, "a1", "a3")
    await operate(database, "status")


@on_redis
@pytest.mark.parametrize(
    "how",
    [
        {"then": "INSERT INTO walferry_inbox VALUES ('billing', 'a2')"},
        {"value": b"invalid"},
    ],
    ids=["a_fill_records_its_id", "it_was_only_stored"],
)
async def test_loss_is_noticed_although(shop, queue, how):
    async with shop.running(queue):
        await lose_a2(shop, queue, **how)
        await waits_for_operator(shop.inbox)

    assert await shop.database.value(EFFECTS) == ["a1"]


@on_redis
@pytest.mark.parametrize("is_async", [False, True])
async def test_try_that_began_before_the_check_does_not_commit_after_it(shop, queue):
    """A lock delays a3 until the loss is noticed, as a wait for a connection does."""
    async with (
        shop.running(queue, concurrency=2),
        await psycopg.AsyncConnection.connect(shop.database.dsn) as holder,
    ):
        await holder.execute("SELECT pg_advisory_xact_lock(ascii('a3'))")
        await lose_a2(shop, queue, then=DELAY_IDS)
        await waits_for_operator(shop.inbox)

    assert await shop.database.value(EFFECTS) == ["a1"]


@on_redis
@pytest.mark.parametrize("concurrency", [1, 2])
async def test_interrupted_retry_does_not_store_a_lost_event_again(
    shop, queue, concurrency
):
    """The key's earlier events would wait behind it once they are replayed."""
    database, backends, is_restored = shop.database, [], threading.Event()

    def handler(connection, event):
        if event.id == "a3":
            backends.append(connection.info.backend_pid)
            if len(backends) == 1:
                raise PermanentError
            is_restored.wait(60)
        return apply(connection, event)

    async with shop.running(queue, handler, concurrency=concurrency):
        await back_up(database)
        queue.send("a2", "a3")
        await returns(database, RECORDED, 2)
        await operate(database, "retry", "billing", "a3")
        await eventually(lambda: len(backends) == 2, 60)
        await database.execute(f"SELECT pg_terminate_backend({backends[1]})")
        await restore(database)
        if concurrency > 1:
            await waits_for_operator(shop.inbox)
        is_restored.set()
        await waits_for_operator(shop.inbox)

    assert await database.value("SELECT count(*) FROM walferry_inbox_failed") == 0


@on_redis
async def test_retry_that_a_restart_interrupts_counts_if_its_event_survives(
    shop, queue
):
    """Otherwise, a handler that takes the database down would never back off."""
    database, backends, retries = shop.database, [], threading.Semaphore(0)

    def handler(connection, event):
        backends.append(connection.info.backend_pid)
        if len(backends) == 1:
            raise PermanentError
        retries.acquire(timeout=60)
        return apply(connection, event)

    async with shop.running(queue, handler):
        queue.send("a1")
        await returns(database, RECORDED, 1)
        await operate(database, "retry", "billing", "a1")
        await eventually(lambda: len(backends) == 2, 60)
        await database.execute(f"SELECT pg_terminate_backend({backends[1]})")
        await back_up(database)
        await restore(database)
        retries.release()
        await eventually(lambda: len(backends) == 3, 60)
        attempts = await database.value("SELECT attempts FROM walferry_inbox_failed")
        retries.release()
        await has_effects(database, "a1")

    assert attempts == 2


@on_redis
async def test_late_tries_do_not_shorten_the_wait_for_other_instances(shop, queue):
    """The manual gives the instance that has lost commits four seconds to say so."""
    database, delayed, called_at = shop.database, ["a3", "b3", "c3"], []
    waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"

    def handler(connection, event):
        called_at.append(time.monotonic())
        return apply(connection, event)

    async with (
        shop.running(queue, handler, concurrency=9),
        await psycopg.AsyncConnection.connect(database.dsn) as holder,
    ):
        queue.send("a1")
        await has_effects(database, "a1")
        await back_up(database)
        for name in delayed:
            await holder.execute("SELECT pg_advisory_lock(ascii(%s))", [name])
        before_restore = time.monotonic()
        await restore(database, DELAY_IDS)
        queue.send(*delayed)
        await returns(database, waiting, len(delayed))
        queue.send("d1")  # this one finds the new server
        for name in delayed:
            await asyncio.sleep(0.5)  # tries that end together cause only one check
            await holder.execute("SELECT pg_advisory_unlock(ascii(%s))", [name])
        await returns(database, RECORDED, 5)

    assert called_at[1] - before_restore >= 4


@on_redis
async def test_lost_event_is_not_parked_for_its_unfinished_tries(shop, queue):
    database = shop.database
    async with shop.running(queue):
        queue.send("a2")
        queue.send("a3", value=b"invalid")
        await returns(database, RECORDED, 2)
        await database.execute(LOSE_ALL_AFTER_FATAL_CLAIM)
        await waits_for_operator(shop.inbox)

    assert await database.value("SELECT count(*) FROM walferry_inbox_failed") == 0


@slow
@on_redis
async def test_duplicates_do_not_crowd_out_a_lost_id(shop, queue):
    filled = [f"b{number}" for number in range(100)]
    fill = "INSERT INTO walferry_inbox SELECT 'billing', unnest(%s::text[])"
    await shop.database.execute(fill, filled)
    await back_up(shop.database)
    async with shop.running(queue):
        queue.send("a1", *filled)
        await eventually(lambda: shop.inbox.status().duplicates == len(filled))
        await restore(shop.database)

        await waits_for_operator(shop.inbox)


@slow
@on_redis
async def test_ids_of_a_fill_and_forgotten_ids_are_no_loss(shop, queue):
    database = shop.database
    await database.execute("INSERT INTO walferry_inbox VALUES ('billing', 'a1')")
    async with shop.running(queue):
        queue.send("a1", "a2")
        await has_effects(database, "a2")
        await database.execute("DELETE FROM walferry_inbox WHERE event_id = 'a2'")
        [loop] = shop.inbox._loops
        await eventually(lambda: "a2" not in loop._continuity._commits)
        await back_up(database)
        await restore(database, "DELETE FROM walferry_inbox")
        queue.send("a3")

        await has_effects(database, "a2", "a3")


@slow
@on_redis
async def test_instance_that_has_lost_nothing_itself_waits_too(shop, queue):
    other = Inbox("billing")
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(shop.running(queue))
        await back_up(shop.database)
        queue.send("a1")
        await has_effects(shop.database, "a1")
        await eventually(lambda: not queue.left())
        await stack.enter_async_context(shop.running(queue, inbox=other))
        await eventually(lambda: other.status().state == "consuming")
        await restore(shop.database)
        queue.send("a2")

        await waits_for_operator(other)

    assert await shop.database.value(EFFECTS) == []


async def test_other_commands_leave_the_record_of_a_loss_alone(database, tmp_path):
    marker, ids = "walferry-loss-behind", tmp_path / "ids.txt"
    ids.write_text(marker)
    await database.execute(
        "INSERT INTO walferry_inbox VALUES ('billing', %s, now() - interval '2 h')",
        marker,
    )

    await operate(database, "prune", "--keep", "1h")
    await operate(database, "forget", "billing", "--ids-from", str(ids))

    shown = json.loads(await operate(database, "status", "--json", code=WAITS))
    [billing] = shown["consumers"]
    assert (billing["loss"], billing["last_applied_age_s"]) == ("behind", None)
