"""OffsetInbox skips a record only if its event has been applied."""

from typing import Any, NamedTuple

import psycopg
import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from confluent_kafka import Consumer

from tests.services.transactions import LIBRARIES, opened, result
from walferry import UsageError
from walferry.errors import PartitionLost, TopicReplaced
from walferry.inbox import Message
from walferry.inbox.offsets import OffsetInbox
lazy from cdc.local import LocalPostgres
lazy from tests.servers.kafka import Topics
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres


class Partition(NamedTuple):
    topic: str
    partition: int


FIRST, SECOND = Partition("orders", 0), Partition("orders", 1)


def record(offset: int, event_id: str = "", **headers: str) -> Message:
    given = {"id": event_id or f"event {offset}"} | headers
    return Message(
        topic="orders",
        partition=0,
        offset=offset,
        place=f"orders, partition 0, offset {offset}",
        headers=tuple((name, value.encode()) for name, value in given.items()),
    )


class Reader:
    """A consumer: assigns itself partitions, and takes records in transactions."""

    def __init__(
        self, database: Source, library: str = "asyncpg", **options: Any
    ) -> None:
        self.database = database
        self.library = library
        self.inbox = OffsetInbox("billing", **options)

    async def assign(self, beginning: int = 0) -> dict[Partition, int]:
        async with opened(self.library, self.database.dsn) as connection:
            given = {SECOND: 0, FIRST: beginning}
            return dict(await result(self.inbox.assign(connection, given)))

    async def take(self, message: Any) -> bool:
        async with opened(self.library, self.database.dsn) as connection:
            return bool(await result(self.inbox.take(connection, message)))

    async def forget(self) -> None:
        async with opened(self.library, self.database.dsn) as connection:
            await result(self.inbox.forget(connection, "orders"))


@pytest.mark.parametrize("library", LIBRARIES)
async def test_reading_resumes_after_the_last_applied_event(
    database: Source, library: str
) -> None:
    reader, next_one = Reader(database, library), Reader(database, library)
    assert await reader.assign() == {}
    assert await reader.take(record(5))
    assert await reader.take(record(7))
    assert not await reader.take(record(7))

    assert await next_one.assign() == {FIRST: 7}

    assert not await next_one.take(record(7))
    assert await next_one.take(record(8))
    await next_one.forget()
    assert await Reader(database, library).assign() == {}


async def test_offset_is_stored_transactionally(database: Source) -> None:
    reader = Reader(database)
    await reader.assign()
    async with await psycopg.AsyncConnection.connect(database.dsn) as connection:
        assert await reader.inbox.take(connection, record(5))
        await connection.rollback()

    assert await reader.take(record(5))


def test_first_offset_survives_a_postgres_crash(
    hasty_server: LocalPostgres,
) -> None:
    """Otherwise reading would resume at the group's offset, past the lost writes."""
    inbox = OffsetInbox("billing")
    with psycopg.connect(hasty_server.dsn()) as connection:
        assert inbox.assign(connection, {FIRST: 0}) == {}
        assert inbox.take(connection, record(5))
    hasty_server.kill()
    hasty_server.start()

    with psycopg.connect(hasty_server.dsn()) as connection:
        assert inbox.assign(connection, {FIRST: 0}) == {FIRST: 5}


async def test_previous_partition_owner_is_fenced(
    database: Source,
) -> None:
    paused, owner = Reader(database), Reader(database)
    await paused.assign()
    assert await paused.take(record(1))
    await owner.assign()

    with pytest.raises(PartitionLost, match="offset 2: another consumer"):
        await paused.take(record(2))

    assert not await owner.take(record(1))
    assert await owner.take(record(2))


@pytest.mark.parametrize("found", [record(7, "another"), record(0), record(9)])
async def test_recreated_topic_raises_and_skips_nothing(
    database: Source, found: Message
) -> None:
    """Offsets restart at 0, so the same offset holds a different event."""
    reader = Reader(database)
    await reader.assign()
    await reader.take(record(7))
    await reader.assign()

    for _ in range(2):
        with pytest.raises(TopicReplaced, match=r"forget\(connection, 'orders'\)"):
            await reader.take(found)

    await reader.forget()
    await reader.assign()
    assert await reader.take(found)


async def test_record_from_before_a_rebalance_raises_and_is_applied_after_a_restart(
    database: Source,
) -> None:
    """It looks like a record from a recreated topic."""
    reader = Reader(database)
    await reader.assign()
    await reader.take(record(7))
    await reader.assign()  # while record 8 waits to be taken

    with pytest.raises(TopicReplaced, match="Restart the consumer: "):
        await reader.take(record(8))

    again = Reader(database)
    assert await again.assign() == {FIRST: 7}
    assert not await again.take(record(7))
    assert await again.take(record(8))


async def test_reading_resumes_at_the_log_start_if_only_applied_records_expired(
    database: Source,
) -> None:
    reader = Reader(database)
    await reader.assign()
    await reader.take(record(7))

    assert await reader.assign(beginning=8) == {FIRST: 8}

    assert await reader.take(record(8))


async def test_out_of_order_record_raises_instead_of_being_skipped(
    database: Source,
) -> None:
    reader = Reader(database)
    await reader.assign()
    await reader.take(record(7))

    with pytest.raises(UsageError, match="offset 6 comes after offset 7 was taken"):
        await reader.take(record(6))


async def test_unsupported_records_are_rejected_with_the_reason(
    database: Source,
) -> None:
    reader = Reader(database)
    with pytest.raises(UsageError, match=r"call assign\(\)"):
        await reader.take(record(1))
    await reader.assign()

    with pytest.raises(UsageError, match="RabbitMQ"):
        await reader.take({"id": "a"})
    replayed = record(1, **{"cdc.replay": "run"})
    with pytest.raises(UsageError, match="take_replayed=True"):
        await reader.take(replayed)

    ready = Reader(database, take_replayed=True)
    await ready.assign()
    assert await ready.take(replayed)


async def fill(bootstrap_servers: str, topic: str, *names: str) -> None:
    async with AIOKafkaProducer(bootstrap_servers=bootstrap_servers) as producer:
        for name in names:
            headers = [("id", name.encode())]
            await producer.send_and_wait(topic, b"{}", headers=headers)


@pytest.mark.kafka
async def test_works_with_aiokafka_across_a_recreated_topic(
    database: Source, kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    await fill(kafka.bootstrap_servers, topic, "a", "b", "c")

    async def read(count: int) -> list[tuple[str, bool]]:
        """Read ``count`` records as a newly started consumer."""
        inbox = OffsetInbox("billing")
        partition = TopicPartition(topic, 0)
        consumer = AIOKafkaConsumer(
            bootstrap_servers=kafka.bootstrap_servers, auto_offset_reset="earliest"
        )
        consumer.assign([partition])
        found: list[tuple[str, bool]] = []
        async with consumer:
            beginnings = await consumer.beginning_offsets([partition])
            async with opened("asyncpg", database.dsn) as connection:
                starts = await inbox.assign(connection, beginnings)
            for one, offset in starts.items():
                consumer.seek(one, offset)
            while len(found) < count:
                record = await consumer.getone()
                async with opened("asyncpg", database.dsn) as connection:
                    is_new = await inbox.take(connection, record)
                found.append((dict(record.headers)["id"].decode(), is_new))
        return found

    assert await read(2) == [("a", True), ("b", True)]
    assert await read(2) == [("b", False), ("c", True)]
    await topics.create_again(topic)
    await fill(kafka.bootstrap_servers, topic, "d")
    with pytest.raises(TopicReplaced):
        await read(1)


@pytest.mark.kafka
async def test_works_with_confluent_kafka(
    database: Source, kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    await fill(kafka.bootstrap_servers, topic, "a", "b", "c")

    def read(group: str, count: int) -> list[bool]:
        inbox = OffsetInbox("billing")
        consumer = Consumer(
            {
                "bootstrap.servers": kafka.bootstrap_servers,
                "group.id": group,
                "auto.offset.reset": "earliest",
                "enable.auto.commit": False,
            }
        )

        def assigned(consumer: Consumer, partitions: list[Any]) -> None:
            first = {p: consumer.get_watermark_offsets(p)[0] for p in partitions}
            with psycopg.connect(database.dsn) as connection:
                starts = inbox.assign(connection, first)
            for partition in partitions:
                partition.offset = starts.get(partition, partition.offset)
            consumer.assign(partitions)

        consumer.subscribe([topic], on_assign=assigned)
        found: list[bool] = []
        try:
            while len(found) < count:
                record = consumer.poll(30)
                assert record is not None, "no record within 30 s"
                with psycopg.connect(database.dsn) as connection:
                    found.append(inbox.take(connection, record))
        finally:
            consumer.close()
        return found

    assert read(f"{topic}-1", 2) == [True, True]
    assert read(f"{topic}-2", 2) == [False, True]


@pytest.mark.parametrize("overtaking", [4, 6])
async def test_later_record_is_refused_until_rolled_back_records_are_retried(
    database, overtaking
) -> None:
    inbox = OffsetInbox("billing")
    with psycopg.connect(database.dsn) as connection:
        inbox.assign(connection, {FIRST: 0})
        assert inbox.take(connection, record(0))
        connection.commit()
        assert all(inbox.take(connection, record(offset)) for offset in (2, 4))
        connection.rollback()

        with pytest.raises(UsageError, match="retry the failed record first"):
            inbox.take(connection, record(overtaking))

        assert all(inbox.take(connection, record(offset)) for offset in (2, 4, 6))
