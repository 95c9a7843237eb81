"""In run(), an event that fails waits in the table, and delays only its key."""

import asyncio
import json
from collections import Counter
from dataclasses import fields

import pytest
from confluent_kafka import DeserializingConsumer

from tests.integration.walferry.test_inbox_run import shop  # noqa: F401 - a fixture
from tests.services.kafka_consumers import EFFECTS, apply, send
from tests.services.transactions import opened
from tests.waiting import eventually
from walferry import Inbox, Message, TransientError, UsageError
from walferry import __main__ as program

# ruff: noqa: F811 - the fixture
pytestmark = [pytest.mark.postgres, pytest.mark.kafka]
one_client = pytest.mark.parametrize("shop", ["confluent-kafka"], indirect=True)
STORED = "SELECT count(*) FROM walferry_inbox_failed"
MAKE_DUE = "UPDATE walferry_inbox_failed SET failed_at = now() - interval '1 day'"
NEVER_S = 3600


class Handler:
    """Raises the error that ``errors`` has for an id, and counts its calls."""

    def __init__(self, **errors):
        self.errors, self.calls = errors, Counter()

    def __call__(self, connection, event):
        self.calls[event.id] += 1
        if event.id in self.errors:
            raise self.errors[event.id]
        return apply(connection, event)


def has(shop, *, parked, retrying):
    def check():
        status = shop.inbox.status()
        assert (status.parked, status.retrying) == (parked, retrying)
        return True

    return eventually(check)


def command(shop, *words):
    return program.main(["inbox", *words, "--dsn", shop.database.dsn])


@pytest.mark.parametrize(
    ("shop", "park_key", "batch_size"),
    [("confluent-kafka", True, 1), ("aiokafka", False, 10)],
    indirect=["shop"],
)
async def test_key_keeps_its_order_and_nobody_is_alerted_until_attempts_are_used_up(
    shop, topics, park_key, batch_size
):
    await topics.create(shop.topic, partitions=1)
    await shop.send("a1", "a2", "b1", "b2", "c1", "a1", "a2", "a3")
    shop.inbox = Inbox("billing", attempts=2, park_key=park_key)
    handler = Handler(a1=KeyError, b1=KeyError)

    async with shop.running(handler, batch_size=batch_size, retry_delay_s=NEVER_S):
        await has(shop, parked=0, retrying=5)
        await shop.applies("c1")
        assert shop.inbox.status().failures == 2
        assert (command(shop, "parked"), command(shop, "parked", "--all")) == (0, 3)
        assert shop.inbox.status().oldest_parked is None

        del handler.errors["a1"]
        await shop.database.execute(MAKE_DUE)

        await has(shop, parked=2 if park_key else 1, retrying=0)
        effects = await shop.database.value(EFFECTS)
        assert [one for one in effects if one != "b2"] == ["c1", "a1", "a2", "a3"]
        assert ("b2" in effects) != park_key
        assert command(shop, "parked") == 3
    assert await shop.committed() == 8


@one_client
async def test_early_event_is_applied_after_the_one_that_it_needs(shop, topics):
    await topics.create(shop.topic, partitions=1)
    await shop.send("order1", "order2", "customer1")
    shop.inbox, handler = Inbox("billing"), Handler(order1=LookupError)

    def unblocking(connection, event):
        if event.id == "customer1":
            handler.errors.clear()
        return handler(connection, event)

    async with shop.running(unblocking):
        await shop.applies("customer1", "order1", "order2")

    assert await shop.database.value(EFFECTS) == ["customer1", "order1", "order2"]
    assert handler.calls["order1"] <= 2


@one_client
async def test_transient_errors_use_no_attempts_and_stop_no_retries(shop, topics):
    await topics.create(shop.topic, partitions=1)
    await shop.send("a1")
    shop.inbox = Inbox("billing", attempts=2)
    handler = Handler(a1=KeyError, b1=TransientError("b"))

    async with shop.running(handler, retry_delay_s=3):
        await eventually(lambda: shop.inbox.status().failures)
        handler.errors["a1"] = TransientError("a")
        await eventually(lambda: "Transient" in (shop.inbox.status().error or ""))
        await has(shop, parked=0, retrying=1)

        await shop.send("b1")
        await eventually(lambda: handler.calls["b1"])
        del handler.errors["a1"]
        await shop.applies("a1")


async def test_topic_whose_events_all_fail_stays_in_kafka_while_others_go_on(
    shop, topics
):
    other = f"{shop.topic}-other"
    await topics.create(shop.topic, partitions=1)
    await topics.create(other, partitions=1)
    names = [f"{n}x" for n in range(80)]
    await asyncio.gather(*[await send(shop.producer, shop.topic, n) for n in names])
    shop.inbox, handler = Inbox("billing"), Handler(**dict.fromkeys(names, KeyError))
    consumer = shop.consumer()
    consumer.subscribe([shop.topic, other])

    async with shop.running(handler, consumer, batch_size=60, retry_delay_s=NEVER_S):
        await has(shop, parked=0, retrying=50)
        await send(shop.producer, other, "customer1")
        await shop.applies("customer1")
        await eventually(lambda: is_committed(shop, 50))
        assert await shop.database.value(STORED) == 50

        handler.errors.clear()
        await shop.database.execute(MAKE_DUE)
        await shop.applies("customer1", *names)


async def test_each_attempt_has_the_same_message(shop, topics):
    await topics.create(shop.topic, partitions=2)
    await shop.send("a1", "a2", partition=1)
    seen = []

    def handler(connection, event):
        seen.append({one.name: getattr(event, one.name) for one in fields(Message)})
        if len(seen) == 1:
            raise KeyError
        return apply(connection, event)

    async with shop.running(handler):
        await shop.applies("a1", "a2")

    assert seen[1] == seen[0]
    assert [(one["partition"], one["offset"]) for one in seen[1:]] == [(1, 0), (1, 1)]


@one_client
async def test_other_topics_keep_their_batches_beside_a_broken_one(shop, topics):
    other, names = f"{shop.topic}-other", [f"{n}x" for n in range(50)]
    await topics.create(shop.topic, partitions=1)
    await topics.create(other, partitions=1)
    await asyncio.gather(*[await send(shop.producer, shop.topic, n) for n in names])
    # With no pause between attempts, the broken topic is slowed down but never paused.
    shop.inbox, handler = Inbox("billing"), Handler(**dict.fromkeys(names, KeyError))
    consumer, healthy = shop.consumer(), [f"{n}y" for n in range(400)]
    consumer.subscribe([shop.topic, other])

    async with shop.running(handler, consumer, batch_size=100, retry_delay_s=0):
        await has(shop, parked=50, retrying=0)
        await asyncio.gather(*[await send(shop.producer, other, n) for n in healthy])
        await shop.applies(*healthy)

    count = "SELECT count(DISTINCT xmin::text) FROM effect"
    assert await shop.database.value(count) < 100


async def is_committed(shop, offset):
    return await shop.committed() == offset


@one_client
async def test_new_events_pass_while_parked_ones_drain(shop, topics):
    await topics.create(shop.topic, partitions=1)
    await shop.database.execute(
        "INSERT INTO walferry_inbox_failed"
        " (consumer, event_id, is_parked, attempts, ordered_by, topic, headers)"
        f" SELECT 'billing', n, true, 0, 'k', '{shop.topic}',"
        """ '[["type", "Placed"]]'"""
        " FROM generate_series(1, 20000) AS n"
    )
    names = [f"{n}x" for n in range(200)]
    await asyncio.gather(*[await send(shop.producer, shop.topic, n) for n in names])
    handler = Handler()

    async with shop.running(handler):
        await eventually(lambda: handler.calls[None] and handler.calls[names[-1]], 60)

    effects = await shop.database.value(EFFECTS)
    meanwhile = effects[effects.index(names[0]) : effects.index(names[-1])]
    assert meanwhile.count(None) < len(names)


@one_client
async def test_two_instances_share_an_event_s_attempts_and_pauses(shop, topics):
    await topics.create(shop.topic, partitions=2)
    await shop.send(*(f"{n}x" for n in range(10)))
    shop.inbox = Inbox("billing", attempts=9)
    handler = Handler(**{f"{n}x": KeyError for n in range(10)})
    first, second = shop.consumer(), shop.consumer()

    async with (
        shop.running(handler, first, retry_delay_s=NEVER_S),
        shop.running(handler, second, retry_delay_s=NEVER_S),
    ):
        await eventually(lambda: first.assignment() and second.assignment())
        await has(shop, parked=0, retrying=10)
        # Both see the rows at once, when this transaction ends.
        async with opened("psycopg, async", shop.database.dsn) as connection:
            await connection.execute("LOCK walferry_inbox_failed")
            await connection.execute(MAKE_DUE)
            waiting = "SELECT count(*) = 2 FROM pg_locks WHERE NOT granted AND database"
            waiting += (
                " = (SELECT oid FROM pg_database WHERE datname = current_catalog)"
            )
            await eventually(lambda: shop.database.value(waiting))
        await eventually(lambda: min(handler.calls.values()) >= 2)

    assert set(handler.calls.values()) == {2}


def deserializing(shop, function):
    if shop.client == "aiokafka":
        return shop.consumer(value_deserializer=function)
    consumer = DeserializingConsumer(
        {
            "bootstrap.servers": shop.servers,
            "group.id": shop.topic,
            "enable.auto.commit": False,
            "enable.auto.offset.store": False,
            "auto.offset.reset": "earliest",
            "value.deserializer": lambda value, _context: function(value),
        }
    )
    consumer.subscribe([shop.topic])
    return shop.closes(consumer)


async def test_malformed_record_is_parked_and_a_tombstone_is_applied(shop, topics):
    await topics.create(shop.topic, partitions=1)
    await shop.send("a1", value=None)
    await shop.send("b1", value=b"\xff{")
    await shop.producer.send_and_wait(shop.topic, b"test")
    await shop.send("c1", value=b"{", kind="Other")
    await shop.send("b2", "c2")

    async with shop.running(apply, deserializing(shop, json.loads), batch_size=10):
        await shop.applies("a1", "c2")
        await has(shop, parked=3, retrying=0)

    values = "SELECT array_agg(value ORDER BY number) FROM walferry_inbox_failed"
    assert await shop.database.value(values) == [b"\xff{", b"test", b"{}"]


async def test_deserializer_that_is_down_stops_the_consumer_before_the_record(
    shop, topics
):
    await topics.create(shop.topic, partitions=1)
    await shop.send("a1")

    def ask_registry(_value):
        raise ConnectionRefusedError

    with pytest.raises(UsageError, match="offset 0"):
        async with shop.running(apply, deserializing(shop, ask_registry)) as task:
            await asyncio.wait([task], timeout=30)

    assert (await shop.committed(), await shop.database.value(STORED)) == (None, 0)


@pytest.mark.parametrize("shop", ["aiokafka"], indirect=True)
async def test_nothing_overtakes_a_record_whose_deserializer_is_down(shop, topics):
    await topics.create(shop.topic, partitions=1)
    await shop.send("a1", value=b"new schema")
    await shop.send("b1")
    shop.inbox = Inbox("billing", key_of=lambda _message: "ledger")

    def ask_registry(value):
        if value == b"new schema":
            raise ConnectionRefusedError
        return value

    consumer = deserializing(shop, ask_registry)
    with pytest.raises(UsageError, match="offset 0"):
        async with shop.running(apply, consumer, concurrency=3) as task:
            await asyncio.wait([task], timeout=60)

    assert await shop.database.value(EFFECTS) == []
