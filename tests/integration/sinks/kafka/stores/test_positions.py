"""Positions in a compacted topic: the last write of the highest term always wins.

The tests inspect records as a consumer sees them. The result of a read must not depend
on whether the broker has compacted the topic yet.
"""

import asyncio
import contextlib
import gc
import time
from typing import Any
lazy from collections.abc import AsyncIterator, Callable

import pytest
from aiokafka import AIOKafkaProducer

from cdc.check_result import Status
from cdc.errors import RequirementMissing, SinkUnavailable, SinkUncertain
from cdc.position import Identity, Position
from cdc.sinks import StoredPosition
from cdc.sinks.kafka.settings import KafkaSettings
from tests.integration.sinks.kafka.events import options, positions_in
from tests.servers.proxy import Direction, Proxy
from tests.waiting import Stopwatch
from walferry_base.lsn import Lsn
lazy from cdc.local import LocalKafka
lazy from cdc.sinks.kafka.stores.positions import KafkaPositions
lazy from tests.servers.kafka import Topics

pytestmark = pytest.mark.kafka

COMPACTED = {"cleanup.policy": "compact"}


def document(number: int) -> bytes:
    return b'{"number": %d}' % number


@pytest.fixture
async def store(
    kafka: Any, topics: Topics, topic: str
) -> AsyncIterator[KafkaPositions]:
    """A position store on an existing topic that is unique to this test."""
    await topics.create(topic, configs=COMPACTED)
    async with positions_in(options(kafka.bootstrap_servers), topic) as entered:
        yield entered


async def test_unknown_relay_has_no_position(
    store: KafkaPositions,
) -> None:
    assert await store.read("shop") is None


async def test_read_returns_the_last_document_of_that_name(
    store: KafkaPositions,
) -> None:
    names = ["shop", "shop#2", "shop#0000000007", "#", "größe 😀", "a b/c"]
    for number, name in enumerate(names):
        await store.write(StoredPosition(name, 7, document(0)))
        await store.write(StoredPosition(name, 7, document(number)))

    seen = [await store.read(name) for name in names]

    assert seen == [
        StoredPosition(name, 7, document(n)) for n, name in enumerate(names)
    ]


async def test_listing_shows_each_latest_position_and_keeps_the_offsets(
    store: KafkaPositions,
) -> None:
    kept = [StoredPosition(name, 2, document(2)) for name in ("other#1", "shop")]
    for one in (StoredPosition("gone", 1, document(1)), *kept):
        await store.write(one)
    await store.write(StoredPosition("shop", 1, document(1)))
    await store.remove_position("gone")
    await store.read("shop")
    offsets = store.offsets
    await store.write_offsets(offsets)

    assert sorted(await store.list_positions()) == kept
    assert store.offsets is offsets


async def test_stale_relay_cannot_overwrite_the_position(
    kafka: Any, store: KafkaPositions, topic: str
) -> None:
    await store.write(StoredPosition("shop", 4, document(40)))
    async with positions_in(options(kafka.bootstrap_servers), topic) as later:
        await later.write(StoredPosition("shop", 5, document(50)))

        await store.write(StoredPosition("shop", 4, document(41)))

        assert await later.read("shop") == StoredPosition("shop", 5, document(50))
        assert await store.read("shop") == StoredPosition("shop", 5, document(50))


async def test_first_write_of_a_new_leader_deletes_older_leaders_records_once(
    store: KafkaPositions, topics: Topics, topic: str
) -> None:
    for name, term in [("shop", 1), ("shop", 2), ("other", 1)]:
        await store.write(StoredPosition(name, term, document(term)))
    await store.read("shop")

    for number in (30, 31):
        await store.write(StoredPosition("shop", 3, document(number)))

    records = await topics.read_to_end(topic)
    assert [(record.key, record.value) for record in records] == [
        (b"shop#0000000001", document(1)),
        (b"shop#0000000002", document(2)),
        (b"shop#0000000001", None),
        (b"other#0000000001", document(1)),
        (b"shop#0000000003", document(30)),
        (b"shop#0000000002", None),
        (b"shop#0000000003", document(31)),
    ]
    assert await store.read("shop") == StoredPosition("shop", 3, document(31))
    assert await store.read("other") == StoredPosition("other", 1, document(1))


async def test_late_write_of_a_previous_leader_is_deleted_by_the_next_run(
    kafka: Any, store: KafkaPositions, topics: Topics, topic: str
) -> None:
    await store.write(StoredPosition("shop", 5, document(5)))
    await store.write(StoredPosition("shop", 4, document(4)))

    async with positions_in(options(kafka.bootstrap_servers), topic) as started:
        await started.write(StoredPosition("shop", 6, document(6)))

    cleared = [r.key for r in await topics.read_to_end(topic) if r.value is None]
    assert cleared == [b"shop#0000000004", b"shop#0000000005"]


async def test_records_of_many_previous_leaders_are_deleted_over_several_writes(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """The tombstones never displace the position itself from the batch."""
    await topics.create(topic, configs=COMPACTED)
    name = "n" * 15_000
    async with positions_in(options(kafka.bootstrap_servers), topic) as store:
        for term in range(100, 0, -1):
            await store.write(StoredPosition(name, term, b"{}"))

        await store.write(StoredPosition(name, 101, document(1)))
        first = await topics.read_to_end(topic)
        await store.write(StoredPosition(name, 101, document(2)))
        second = await topics.read_to_end(topic)

        assert await store.read(name) == StoredPosition(name, 101, document(2))
    assert 0 < sum(r.value is None for r in first) < 100
    assert sum(r.value is None for r in second) == 100


async def test_missing_topic_error_gives_the_create_command(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """Reads and writes create no topic: an auto-created one would not be compacted."""
    async with positions_in(options(kafka.bootstrap_servers), topic) as store:
        for asked in (
            store.read("shop"),
            store.write(StoredPosition("shop", 1, b"{}")),
        ):
            with pytest.raises(RequirementMissing, match=topic) as missing:
                await asked
            assert "cdc init" in missing.value.hint

    assert await topics.names() == []


def position(end_lsn: int) -> StoredPosition:
    identity = Identity(
        system_id="1", timeline=1, database="shop", slot="shop", plugin="pgoutput"
    )
    stored = Position(
        name="shop", term=1, epoch=0, end_lsn=Lsn(end_lsn), identity=identity
    )
    return StoredPosition("shop", 1, stored.document())


async def test_topic_deleted_under_a_running_relay_is_recreated(
    store: KafkaPositions, topics: Topics, topic: str
) -> None:
    """The relay still knows its position, and rewrites it without a restart."""
    store.offsets.add_producer(7)
    for end_lsn in (1, 2):
        await store.write(position(end_lsn))
    await topics.delete(topic)

    async with asyncio.timeout(20):
        for end_lsn in (3, 4):
            await store.write(position(end_lsn))

    assert await store.read("shop") == position(4)
    assert store.offsets.producer_ids == [7]
    assert (await store.check())[0].status is Status.OK


def test_illegal_topic_name_is_a_settings_error() -> None:
    with pytest.raises(ValueError, match="not a legal topic"):
        KafkaSettings(state_topic="no such/topic")


async def test_store_survives_a_broker_restart_between_writes(
    private_kafka: Callable[..., LocalKafka],
) -> None:
    """The store does not have to be entered again."""
    broker = private_kafka()
    given = options(broker.bootstrap_servers)
    async with positions_in(given, "positions") as store:
        assert await store.make() == [
            "topic positions created (compacted, replication factor 1)"
        ]
        await store.write(StoredPosition("shop", 1, document(1)))

        await asyncio.to_thread(broker.kill)
        await asyncio.to_thread(broker.start)

        assert await store.read("shop") == StoredPosition("shop", 1, document(1))
        await store.write(StoredPosition("shop", 1, document(2)))
        assert await store.read("shop") == StoredPosition("shop", 1, document(2))


async def test_timed_out_write_has_an_unknown_outcome_and_the_next_succeeds(
    kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    """A failed producer sends nothing more, so a new one replaces it."""
    await topics.create(topic, configs=COMPACTED)
    given = options(kafka_proxy.address, delivery_timeout_s=1.0)
    async with positions_in(given, topic) as store:
        await store.write(StoredPosition("shop", 1, document(1)))
        kafka_proxy.stall(Direction.TO_CLIENT)

        with (
            Stopwatch() as waited,
            pytest.raises(SinkUncertain, match=rf"{topic}.*no answer within 1 s"),
        ):
            await store.write(StoredPosition("shop", 1, document(2)))
        assert waited.seconds < 5

        kafka_proxy.resume()
        await kafka_proxy.drop_connections()
        await store.write(StoredPosition("shop", 1, document(3)))
        assert await store.read("shop") == StoredPosition("shop", 1, document(3))


async def test_write_after_a_cancelled_write_succeeds(
    kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    await topics.create(topic, configs=COMPACTED)
    async with positions_in(options(kafka_proxy.address), topic) as store:
        await store.write(StoredPosition("shop", 1, document(1)))
        kafka_proxy.stall()
        writing = asyncio.create_task(
            store.write(StoredPosition("shop", 1, document(2)))
        )
        await asyncio.wait([writing], timeout=0.2)

        writing.cancel()
        await asyncio.wait([writing])
        kafka_proxy.resume()

        await store.write(StoredPosition("shop", 1, document(3)))
        assert await store.read("shop") == StoredPosition("shop", 1, document(3))
    assert writing.cancelled()


async def test_cancelled_write_leaves_no_unretrieved_exception(
    kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    """A stopping relay cancels the write that is in progress."""
    error_messages: list[dict[str, Any]] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _loop, context: error_messages.append(context))
    await topics.create(topic, configs=COMPACTED)
    async with positions_in(options(kafka_proxy.address), topic) as store:
        await store.write(StoredPosition("shop", 1, document(1)))
        kafka_proxy.stall()
        writing = asyncio.create_task(
            store.write(StoredPosition("shop", 1, document(2)))
        )
        await asyncio.wait([writing], timeout=0.2)
        writing.cancel()
        await asyncio.wait([writing])
    del writing
    gc.collect()
    assert error_messages == []


async def test_read_from_a_silent_broker_times_out(
    kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    await topics.create(topic, configs=COMPACTED)
    given = options(kafka_proxy.address, request_timeout_s=1.0)
    async with positions_in(given, topic) as store:
        await store.write(StoredPosition("shop", 1, document(1)))
        kafka_proxy.stall()

        with Stopwatch() as waited, pytest.raises(SinkUnavailable, match=topic):
            await store.read("shop")

        assert waited.seconds < 5


async def test_unreachable_broker_error_names_the_address() -> None:
    store = positions_in(options("127.0.0.1:1"), "positions")

    with pytest.raises(SinkUnavailable, match=r"127\.0\.0\.1:1"):
        await store.__aenter__()


async def test_uncommitted_position_is_ignored(
    kafka: Any, store: KafkaPositions, topic: str
) -> None:
    """Likewise, an aborted tombstone does not delete a position."""
    await store.write(StoredPosition("shop", 1, document(1)))
    async with transactional(kafka.bootstrap_servers, topic) as producer:
        await producer.begin_transaction()
        for key, value in [(b"shop#0000000001", None), (b"shop#0000000002", b"{}")]:
            await producer.send_and_wait(topic, key=key, value=value, partition=0)
        await producer.abort_transaction()

    assert await store.read("shop") == StoredPosition("shop", 1, document(1))


async def test_position_after_an_open_transaction_is_waited_for(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """Otherwise an older position would be mistaken for the current one."""
    await topics.create(topic, configs=COMPACTED)
    given = options(kafka.bootstrap_servers, request_timeout_s=1.5)
    async with (
        positions_in(given, topic) as store,
        transactional(kafka.bootstrap_servers, topic) as producer,
    ):
        await store.write(StoredPosition("shop", 1, document(1)))
        await producer.begin_transaction()
        await producer.send_and_wait(topic, key=b"foreign", value=b"", partition=0)
        await store.write(StoredPosition("shop", 1, document(2)))

        with pytest.raises(SinkUnavailable, match=r"transaction.*offset 1"):
            await store.read("shop")

        reading = asyncio.create_task(store.read("shop"))
        await producer.commit_transaction()
        assert await reading == StoredPosition("shop", 1, document(2))


async def test_fifty_thousand_records_are_read_in_a_few_seconds(
    kafka: Any, store: KafkaPositions, topic: str
) -> None:
    """That is more than many relays write between two compactions."""
    value = document(0).ljust(600)
    async with AIOKafkaProducer(
        bootstrap_servers=kafka.bootstrap_servers, linger_ms=5
    ) as producer:
        for number in range(50_000):
            key = b"relay%d#0000000001" % (number % 50)
            await producer.send(topic, key=key, value=value, partition=0)
        await producer.flush()
    await store.write(StoredPosition("shop", 1, document(1)))

    began = time.monotonic()
    seen = await store.read("shop")
    took_s = time.monotonic() - began

    assert seen == StoredPosition("shop", 1, document(1))
    assert took_s < 10


@contextlib.asynccontextmanager
async def transactional(servers: str, name: str) -> AsyncIterator[AIOKafkaProducer]:
    """A transactional producer that is not a relay."""
    async with AIOKafkaProducer(
        bootstrap_servers=servers, transactional_id=name
    ) as producer:
        yield producer
