"""The examples in the inbox's guide and reference work as printed."""

import asyncio
import os
import re
import sys
from types import SimpleNamespace
from typing import Any
lazy from collections.abc import AsyncIterator

import pytest
from aiokafka import (
    AIOKafkaConsumer,
    AIOKafkaProducer,
    ConsumerRebalanceListener,
    TopicPartition,
)
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from docs.lists import ROOT
from tests.guides import blocks, concurrent_consumer
from tests.services.transactions import uri
from tests.waiting import eventually
from walferry import Inbox, UsageError
from walferry.inbox.offsets import OffsetInbox
lazy from tests.servers.kafka import Topics
lazy from tests.servers.postgres import Source

PAGE = "".join(one.read_text("utf-8") for one in sorted(ROOT.glob("docs/inbox*.md")))
BLOCKS = re.findall(r"(?ms)^```(?:python|sql)\n(.*?)^```", PAGE)


def block(beginning: str) -> str:
    (found,) = [one for one in BLOCKS if one.lstrip().startswith(beginning)]
    return str(found)


@pytest.fixture
async def sessions(database: Source) -> AsyncIterator[Any]:
    engine = create_async_engine(uri(database.dsn, "postgresql+asyncpg"))
    yield async_sessionmaker(engine)
    await engine.dispose()


@pytest.mark.postgres
async def test_documented_consumer_commits_before_it_acknowledges(database, sessions):
    await database.execute("CREATE TABLE invoice (total int)")
    billed = []

    async def ack():
        billed.append(await database.value("SELECT sum(total) FROM invoice"))

    async def bill(session, event):
        await session.execute(text("INSERT INTO invoice VALUES (:total)"), event.json())

    names = {"Inbox": Inbox, "sessions": sessions, "handlers": {"*": bill}}
    exec(block("inbox = Inbox("), names)  # noqa: S102 - the guide's example
    for name in "aab":
        headers, body = {"type": "OrderPlaced"}, b'{"total": 12}'
        message = SimpleNamespace(message_id=name, headers=headers, body=body, ack=ack)
        await names["on_message"](message)

    assert billed == [12, 12, 24]


@pytest.mark.postgres
@pytest.mark.kafka
@pytest.mark.parametrize("page", ["docs/getting-started.md", "docs/inbox.md"])
async def test_documented_kafka_consumer_bills_and_a_new_name_rebuilds(
    database, kafka, topics, topic, page
):
    await database.execute("CREATE TABLE invoice (total int)")
    await topics.create(topic)
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap_servers) as producer:
        for kind in b"OrderShipped", b"OrderRefunded", b"OrderPlaced":
            headers = [("id", kind), ("type", kind)]
            await producer.send_and_wait(topic, b'{"total": 12}', headers=headers)
    (program,) = (one for one in blocks(page, "python") if "import Consumer" in one)
    program = program.replace("outbox.event.order", topic)
    settings = {"KAFKA": kafka.bootstrap_servers, "DATABASE_URL": database.dsn}

    for name in (topic, f"{topic}-v2"):
        await database.execute("TRUNCATE invoice")
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-Werror", "-c", program.replace("billing", name)),
            env=os.environ | settings,
        )
        try:
            await eventually(lambda: database.value("SELECT sum(total) FROM invoice"))
        finally:
            process.terminate()
        assert await process.wait() == 0
    held = await database.fetch("SELECT DISTINCT event_id FROM walferry_inbox_failed")
    assert held == [{"event_id": "OrderRefunded"}]


@pytest.mark.postgres
@pytest.mark.kafka
async def test_documented_concurrent_consumer_bills_and_stops_on_a_signal(
    database, kafka, topics, topic
):
    await database.execute("CREATE TABLE invoice (total int)")
    await topics.create(topic, partitions=6)
    program = concurrent_consumer()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c"),
        program.replace("billing", topic).replace("outbox.event.order", topic),
        env=os.environ
        | {"KAFKA": kafka.bootstrap_servers, "DATABASE_URL": database.dsn},
    )
    try:
        async with AIOKafkaProducer(
            bootstrap_servers=kafka.bootstrap_servers
        ) as sender:
            for n in range(6):
                headers = [("id", b"e%d" % n), ("type", b"OrderPlaced")]
                await sender.send(topic, b'{"total": 1}', partition=n, headers=headers)
        await eventually(lambda: database.value("SELECT count(*) = 6 FROM invoice"), 60)
    finally:
        process.terminate()
    assert await process.wait() == 0


def test_guide_lists_every_example() -> None:
    named = re.findall(r"^\| .* \| `(with_\w+\.py)` \|", PAGE, re.MULTILINE)

    folder = ROOT / "examples" / "consumers"
    assert sorted(named) == sorted(path.name for path in folder.glob("*.py"))


@pytest.mark.postgres
async def test_documented_query_and_retry_find_parked_messages(
    database: Source, sessions: Any
) -> None:
    billed = []

    async def bill(_session: Any, event: Any) -> None:
        order = event.json()
        if order == "odd":
            raise ZeroDivisionError
        billed.append(order)

    inbox = Inbox("billing", attempts=1)
    names: dict[str, Any] = {
        "inbox": inbox,
        "sessions": sessions,
        "bill": bill,
    }
    async with sessions.begin() as session:
        for number in "ab":
            record: Any = ({}, Properties({"id": number, "cdc.key": "1"}), b"7")
            assert await inbox.failed(session, record, ValueError("no"))

        seen = (await session.execute(text(block("SELECT")))).all()
    assert [tuple(row) for row in seen] == [
        ("billing", "", "a", 1, "ValueError: no", "7"),
        ("billing", "", "b", 1, "ValueError: no", "7"),
    ]

    async with sessions.begin() as session:
        await inbox.failed(session, ({}, Properties({"id": "c"}), b"\xff7"), "no")
        *_, binary = (await session.execute(text(block("SELECT")))).all()
        assert binary[-1] == r"\3777"  # binary content may be why it is parked
        await session.rollback()

    async with sessions.begin() as session:
        odd: Any = ({}, Properties({"id": "odd", "cdc.key": "2"}), b'"odd"')
        await inbox.failed(session, odd, "no")
        last: Any = ({}, Properties({"id": "c", "cdc.key": "3"}), b"8")
        await inbox.failed(session, last, "no")
    exec(f"async def take_parked(): {block('applied =')}", names)  # noqa: S102
    await names["take_parked"]()

    assert billed == [7, 7, 8]
    left = await database.fetch("SELECT event_id, attempts FROM walferry_inbox_failed")
    assert left == [{"event_id": "odd", "attempts": 2}]


class Properties:
    """Stands in for pika's message properties."""

    message_id = None

    def __init__(self, headers: dict[str, str]) -> None:
        self.headers = headers


@pytest.mark.postgres
@pytest.mark.kafka
async def test_consumer_group_resumes_from_stored_offsets(
    sessions: Any, kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic, partitions=2)
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap_servers) as producer:
        for number in range(10):
            headers = [("id", str(number).encode())]
            await producer.send_and_wait(
                topic, b"{}", partition=number % 2, headers=headers
            )

    async def read(count: int) -> list[str]:
        """Apply ``count`` new events, then stop without committing Kafka offsets."""
        consumer = AIOKafkaConsumer(
            bootstrap_servers=kafka.bootstrap_servers,
            group_id=topic,
            enable_auto_commit=False,
            auto_offset_reset="earliest",
        )
        names: dict[str, Any] = {
            "OffsetInbox": OffsetInbox,
            "ConsumerRebalanceListener": ConsumerRebalanceListener,
            "consumer": consumer,
            "sessions": sessions,
        }
        exec(block("inbox = OffsetInbox"), names)  # noqa: S102 - likewise
        consumer.subscribe([topic], listener=names["Assigned"]())
        taken: list[str] = []
        async with consumer:
            while len(taken) < count:
                record = await consumer.getone()
                async with sessions.begin() as session:
                    if await names["inbox"].take(session, record):
                        taken.append(dict(record.headers)["id"].decode())
        return taken

    taken = [*await read(3), *await read(4), *await read(3)]

    assert sorted(taken) == [str(number) for number in range(10)]


@pytest.mark.postgres
@pytest.mark.kafka
async def test_database_outage_during_a_rebalance_skips_no_event(
    sessions: Any, kafka: Any, topics: Topics, topic: str
) -> None:
    """The client logs a listener's error and keeps reading."""
    await topics.create(topic)
    consumer = AIOKafkaConsumer(
        bootstrap_servers=kafka.bootstrap_servers,
        group_id=topic,
        enable_auto_commit=False,
        auto_offset_reset=re.findall(r'Give .*`auto_offset_reset="(\w+)"`', PAGE)[0],
    )
    tried = []

    class Sessions:
        """A session factory whose database is unavailable on the second call."""

        def begin(self) -> Any:
            tried.append("once more")
            return sessions.begin() if len(tried) == 1 else None

    names: dict[str, Any] = {
        "OffsetInbox": OffsetInbox,
        "ConsumerRebalanceListener": ConsumerRebalanceListener,
        "consumer": consumer,
        "sessions": Sessions(),
    }
    exec(block("inbox = OffsetInbox"), names)  # noqa: S102 - likewise
    listener = names["Assigned"]()
    consumer.subscribe([topic], listener=listener)

    async def take() -> bool:
        record = await consumer.getone()
        async with sessions.begin() as session:
            return bool(await names["inbox"].take(session, record))

    async with (
        consumer,
        AIOKafkaProducer(bootstrap_servers=kafka.bootstrap_servers) as producer,
    ):
        await consumer.position(TopicPartition(topic, 0))
        for number in range(3):
            headers = [("id", b"%d" % number)]
            await producer.send_and_wait(topic, b"{}", headers=headers)
        assert [await take(), await take()] == [True, True]

        consumer.subscribe([topic, f"{topic}-other"], listener=listener)
        await eventually(lambda: len(tried) == 2, what="the listener fails")
        await consumer.position(TopicPartition(topic, 0))
        await producer.send_and_wait(topic, b"{}", headers=[("id", b"last")])

        with pytest.raises(UsageError, match="offset 0 comes after offset 1 was"):
            await take()
