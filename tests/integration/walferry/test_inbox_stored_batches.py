"""Stored events that have only waited share transactions, with the same result."""

import asyncio
import logging
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import psycopg
import pytest

from tests.integration.walferry.test_inbox_fatal_events import Death
from tests.integration.walferry.test_inbox_parked import failed_ago, raising
from tests.integration.walferry.test_inbox_process import (
    any_db,  # noqa: F401 - a fixture
)
from tests.integration.walferry.test_inbox_queues import (
    redis_url,  # noqa: F401 - a fixture
)
from tests.services.queues import Redis, consuming, key_of
from tests.services.stored_batches import retry_in_batches
from tests.services.transactions import result
from tests.waiting import eventually
from walferry import Inbox, Message, TransientError, hold
from walferry.connections import Query, run
from walferry.inbox.stored import due

# ruff: noqa: F811 - fixtures
pytestmark = pytest.mark.postgres
INBOX = Inbox("billing", attempts=1)
ROWS = "SELECT event_id, attempts, error FROM walferry_inbox_failed ORDER BY number"
SHAPES = {
    "one key": [f"a{n}" for n in range(120)],
    "many keys": [f"k{n}x0" for n in range(120)],
    "some of each": [f"k{n % 30}x{n}" for n in range(120)],
}


@pytest.fixture
def db(database, monkeypatch):
    monkeypatch.setattr(due, "_BATCH_S", 3600)  # whatever the machine's speed
    with psycopg.connect(database.dsn, autocommit=True) as connection:
        connection.execute(
            "CREATE TABLE effect (n serial, id text, txid int8 DEFAULT txid_current())"
        )
        yield connection


def event(name, kind="Placed"):
    headers = ("id", name.encode()), ("type", kind.encode())
    return Message(headers=headers, ordered_by=key_of(name))


def hold_all(db, names, inbox=INBOX, **kinds):
    events = [event(name, kinds.get(name, "Placed")) for name in names]
    inbox.process_many(db, events, {"*": hold})
    failed_ago(db, 3600)


def apply(connection, message):
    def insert():
        yield Query(
            "INSERT INTO effect (id) VALUES ($1)", (message.id,), has_rows=False
        )

    return run(connection, insert())


def failing_at(name, error):
    def handler(connection, message):
        if message.id == name:
            raise error
        return apply(connection, message)

    return handler


def effects(db):
    return [name for (name,) in db.execute("SELECT id FROM effect ORDER BY n")]


def by_key(names):
    return sorted(names, key=key_of)


def batches(db):
    rows = db.execute("SELECT array_agg(id) FROM effect GROUP BY txid ORDER BY min(n)")
    return [names for (names,) in rows]


@pytest.mark.redis
@pytest.mark.parametrize("shape", SHAPES)
async def test_run_applies_held_events_in_batches_beside_new_ones(
    db, database, redis_url, topic, shape
):
    queue, names = Redis(redis_url, topic), SHAPES[shape]
    queue.send(*names)
    arguments = INBOX, queue, database.dsn
    async with consuming(*arguments, hold, is_async=False, batch_size=50):
        await eventually(lambda: len(db.execute(ROWS).fetchall()) == len(names), 60)
    failed_ago(db, 3600)
    queue.send(*(new := ["a500", "k3x500", "z0"]))

    async with consuming(*arguments, apply, is_async=False, batch_size=50):
        await eventually(lambda: len(effects(db)) >= len(names + new), 60)

    assert by_key(effects(db)) == by_key(names + new)
    assert len(batches(db)) < 15
    assert max(map(len, batches(db))) == 50
    assert db.execute(ROWS).fetchall() == []


@pytest.mark.slow
async def test_each_driver_applies_batches_and_splits_them(db, any_db):
    hold_all(db, names := SHAPES["some of each"])

    await result(retry_in_batches(INBOX, any_db, failing_at("k7x97", KeyError), 50))

    assert by_key(effects(db)) == by_key(set_aside(names, "k7x97"))
    assert len(batches(db)) < 15


def set_aside(names, *others):
    return [name for name in names if name not in others]


@pytest.mark.parametrize("park_key", [True, False])
@pytest.mark.parametrize(("name", "behind"), [("k7x67", "k7x97"), ("k9x9", "k9x")])
def test_failure_counts_only_against_its_event(db, park_key, name, behind):
    inbox = Inbox("billing", attempts=1, park_key=park_key)
    hold_all(db, names := SHAPES["some of each"], inbox)
    before = {event_id: attempts for event_id, attempts, _ in db.execute(ROWS)}

    retry_in_batches(inbox, db, failing_at(name, KeyError("total")), 50)

    waiting = [one for one in set_aside(names, name) if one.startswith(behind)]
    waiting *= park_key
    assert db.execute(ROWS).fetchall() == [
        (name, before[name] + 1, "KeyError: 'total'"),
        *((one, 0, None) for one in waiting),
    ]
    assert by_key(effects(db)) == by_key(set_aside(names, name, *waiting))
    assert len(batches(db)) < 15


def test_transient_error_leaves_no_trace_on_the_batch(db):
    hold_all(db, SHAPES["one key"][:6])
    db.execute("UPDATE walferry_inbox_failed SET is_parked = attempts > 0")

    retry_in_batches(INBOX, db, failing_at("a3", TransientError), 50)

    assert effects(db) == ["a0", "a1", "a2"]
    assert db.execute(ROWS).fetchall() == [(f"a{n}", 0, None) for n in (3, 4, 5)]


def test_event_that_has_failed_runs_alone(db):
    names = [f"{key}{n}" for key in "abc" for n in range(4)]
    INBOX.process_many(db, [*map(event, names)], raising(KeyError))
    failed_ago(db, 3600)

    retry_in_batches(INBOX, db, apply, 50)

    assert by_key(effects(db)) == names
    assert [one for one in batches(db) if "0" in one[0]] == [["a0"], ["b0"], ["c0"]]
    assert ["c1", "c2", "c3"] in batches(db)


@pytest.mark.parametrize("shape", SHAPES)
def test_death_in_a_batch_parks_only_its_cause(db, shape):
    hold_all(db, names := SHAPES[shape][:60])
    db.execute("UPDATE walferry_inbox_failed SET is_parked = attempts > 0")
    fatal, deaths = names[40], 0

    for _ in range(8):
        failed_ago(db, 5)
        try:
            retry_in_batches(INBOX, db, failing_at(fatal, Death), 50)
        except Death:
            deaths += 1

    (name, _, error), *others = db.execute(ROWS)
    assert (name, error.split(":")[0], deaths <= 4) == (fatal, "Unfinished", True)
    left = [one for one in names[40:] if key_of(one) == key_of(fatal)]
    assert [row[:2] for row in others] == [(one, 0) for one in left[1:]]
    assert by_key(effects(db)) == by_key(set_aside(names, *left))


def test_interrupted_batch_keeps_its_place_without_park_key(db):
    inbox = Inbox("billing", park_key=False)
    hold_all(db, names := SHAPES["one key"][:30], inbox)
    with pytest.raises(Death):
        retry_in_batches(inbox, db, failing_at("a5", Death), 10)

    retry_in_batches(inbox, db, apply, 10)

    assert effects(db) == names


async def test_cancellation_in_a_batch_is_no_death(db, database):
    hold_all(db, SHAPES["one key"][:6])
    has_begun = asyncio.Event()

    async def handler(connection, message):
        if message.id == "a3":
            has_begun.set()
            await asyncio.Future()
        await apply(connection, message)

    async with await psycopg.AsyncConnection.connect(database.dsn) as connection:
        task = asyncio.create_task(retry_in_batches(INBOX, connection, handler, 50))
        await asyncio.wait_for(has_begun.wait(), 30)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    assert db.execute(ROWS).fetchall() == [(f"a{n}", 0, None) for n in range(1, 6)]


def test_types_without_a_handler_fail_no_batch(db):
    hold_all(db, names := SHAPES["one key"][:30], a10="Viewed", a20="Unknown")
    calls = []

    def handler(connection, message):
        calls.append(message.id)
        apply(connection, message)

    retry_in_batches(INBOX, db, {"Placed": handler, "Viewed": None, "*": hold}, 50)

    assert calls == effects(db) == set_aside(names[:20], "a10")
    assert [one.event_id for one in INBOX.parked(db)] == names[20:]


def test_batch_waits_for_an_earlier_event_that_appears_after_the_scan(db):
    hold_all(db, ["b0", "a0", "a1", "a2", "c0"])
    db.execute(
        "CREATE TABLE away AS TABLE walferry_inbox_failed;"
        " DELETE FROM walferry_inbox_failed WHERE event_id = 'a0'"
    )

    def handler(connection, message):
        if message.id == "b0":  # as another instance would
            connection.execute(
                "INSERT INTO walferry_inbox_failed OVERRIDING SYSTEM VALUE"
                " SELECT * FROM away WHERE event_id = 'a0'"
            )
        apply(connection, message)

    retry_in_batches(INBOX, db, handler, 50)

    assert effects(db) == ["b0", "c0"]
    assert db.execute(ROWS).fetchall()[1:] == [("a1", 0, None), ("a2", 0, None)]


def test_batch_skips_an_event_that_another_instance_has_applied(db):
    hold_all(db, names := SHAPES["one key"][:6])
    db.execute("INSERT INTO walferry_inbox VALUES ('billing', 'a3')")

    retry_in_batches(INBOX, db, apply, 50)

    assert (effects(db), db.execute(ROWS).fetchall()) == (set_aside(names, "a3"), [])


@pytest.mark.parametrize("park_key", [True, False])
def test_instances_with_and_without_batches_share_the_work(db, database, park_key):
    inbox = Inbox("billing", attempts=1, park_key=park_key)
    hold_all(db, names := SHAPES["some of each"], inbox)

    def instance(size):
        with psycopg.connect(database.dsn) as connection:
            retry_in_batches(inbox, connection, apply, size)

    with ThreadPoolExecutor() as threads:
        list(threads.map(instance, [1, 7, 50]))
    failed_ago(db, 3600)
    instance(50)

    assert Counter(effects(db)) == Counter(names)
    assert by_key(effects(db)) == by_key(names) or not park_key


def test_slow_handlers_get_small_batches_so_that_new_events_need_not_wait(
    db, monkeypatch
):
    hold_all(db, names := SHAPES["one key"][:6])
    monkeypatch.setattr(due, "_BATCH_S", 0)

    retry_in_batches(INBOX, db, apply, 50)

    assert batches(db) == [[name] for name in names]


def test_quick_type_does_not_size_the_batches_of_a_slow_one(db, monkeypatch):
    slow = [f"{key}0" for key in "abcdefgh"]
    quick = [f"{key}{n}" for key in "abcdefgh" for n in range(1, 6)]
    hold_all(db, slow + quick, **dict.fromkeys(slow, "Refunded"))
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(due, "time", clock)

    def slowly(connection, message):
        clock.now += due._BATCH_S
        apply(connection, message)

    retry_in_batches(INBOX, db, {"Refunded": slowly, "*": apply}, 50)

    assert by_key(effects(db)) == by_key(slow + quick)
    assert max(len({*batch} & {*slow}) for batch in batches(db)) == 1
    assert quick[-4:] in batches(db)  # the first after a slow one runs alone


def test_logged_traceback_begins_at_the_handler(db, caplog):
    INBOX.process(db, event("a0"), failing_at("a0", KeyError))

    [failure] = [one for one in caplog.records if one.exc_info]
    text = logging.Formatter().formatException(failure.exc_info)
    assert (text.count('File "'), "raise error" in text) == (1, True)
