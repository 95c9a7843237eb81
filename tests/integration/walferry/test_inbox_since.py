"""On every broker, a new consumer skips the events from before its ``since``."""

import asyncio
import json
import threading
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from aiokafka import AIOKafkaProducer
from psycopg_pool import ConnectionPool

from tests.brokers.registry import BROKERS
from tests.histories import consumer as clients
from tests.histories.shared import SharedServer
from tests.integration.audit.stage import ask, counted
from tests.relays.harness import Relay
from tests.waiting import eventually
from walferry import Inbox, hold

pytestmark = [pytest.mark.postgres, pytest.mark.timeout(400)]

# More than SQS and Pub/Sub have attributes, so that they must pack the event's time.
HEADERS = json.dumps({f"header{number}": "x" for number in range(110)})
INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload, headers)
VALUES (%s, %s, %s, '{}', %s) RETURNING id::text
"""
NEXT_SECOND = "SELECT date_trunc('second', clock_timestamp()) + interval '1 s'"
STORED = """
SELECT ARRAY(SELECT event_id FROM walferry_inbox
             UNION ALL SELECT event_id FROM walferry_inbox_failed)
"""


def case(name, source="slot", *, is_slow=True):
    marks = [getattr(pytest.mark, "aws" if name == "sqs" else name)]
    return pytest.param(name, source, marks=marks + [pytest.mark.slow] * is_slow)


@asynccontextmanager
async def consuming(inbox, broker, dsn, handlers):
    options = SimpleNamespace(address=broker.address, timeout_s=60, number=0)
    stop = threading.Event()

    def run():
        with ExitStack() as stack, ConnectionPool(dsn, min_size=1, open=False) as pool:
            source = getattr(clients, broker.sink)(options, broker.queues[0], stack)
            inbox.run(source, pool, handlers, stop=stop)

    running = asyncio.create_task(asyncio.to_thread(run))
    try:
        yield
    finally:
        stop.set()
        await running


@pytest.mark.parametrize(
    ("name", "source"),
    [
        case("redis", "polling", is_slow=False),
        *map(case, ("kafka", "nats", "pubsub", "rabbitmq", "redis", "sqs")),
    ],
)
async def test_old_events_are_skipped_also_when_they_are_replayed(
    name, source, source_of, monkeypatch
):
    database, checked = await source_of("18", "pgoutput"), []
    handlers = {"Placed": lambda _, event: checked.append(event.id), "*": hold}

    def emit(kind="Placed", headers="{}"):
        return database.value(INSERT, broker.name, "4711", kind, headers)

    async def is_published(event_id):
        report = await ask(relay, "trace", event_id)
        return report["events"][0]["state"] == "published"

    async def audit_once_delivered():
        """The stored position, by which the audit judges, lags behind the sink."""
        options = "--inbox", database.dsn, "--consumer", "fraud", "--grace", "0s"
        report = await ask(relay, "audit", *options)
        return "undelivered" not in counted(report) and report

    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(SharedServer(BROKERS[name]))
        broker = await stack.enter_async_context(server.kind())
        await broker.open_queues(server, [broker.name])
        for variable in broker.environment.items():
            monkeypatch.setenv(*variable)
        settings = {"CDC_NAME": broker.name, "CDC_SOURCE": source, **broker.settings}
        settings["CDC_STATUS_INTERVAL_S"] = "0.2"
        relay = Relay(source=database, overrides=settings)
        await relay.succeeds("init", "--yes")
        await database.execute(Inbox.create_table())
        await stack.enter_async_context(relay.process())
        old = [await emit(), await emit("Unknown"), await emit(headers=HEADERS)]
        await eventually(lambda: is_published(old[-1]), 120)  # polling dates it then
        since = await database.value(NEXT_SECOND)
        await database.execute("SELECT pg_sleep_until(%s)", since)
        new = [await emit(), await emit(headers=HEADERS)]
        inbox = Inbox("fraud", since=since.isoformat())

        async with consuming(inbox, broker, database.dsn, handlers):
            await eventually(lambda: inbox.status().applied == len(new), 120)
            await relay.succeeds("replay", "--since", "1h", "--yes")
            new.append(await emit())  # behind the replay, as all have one key
            await eventually(lambda: new[-1] in checked, 120)
        audit = await eventually(audit_once_delivered, 120)

    assert checked == new
    assert inbox.status().skipped >= 2 * len(old)
    assert set(await database.value(STORED)) & {*old, *new} == {*new}
    assert counted(audit) == {"applied": len(new), "unknown": len(old)}


@pytest.mark.kafka
@pytest.mark.slow
async def test_kafka_timestamp_dates_another_producers_record(
    source_of, local_kafka, topics, topic
):
    database, checked = await source_of("18", "pgoutput"), []
    await database.execute(Inbox.create_table())
    await topics.create(topic, partitions=1)
    address = local_kafka.bootstrap_servers
    since = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=1)
    async with AIOKafkaProducer(bootstrap_servers=address) as producer:
        for name, later_ms in (b"old", -1), (b"new", 0):
            at_ms = int(since.timestamp()) * 1000 + later_ms
            record = {"timestamp_ms": at_ms, "headers": [("id", name)]}
            await producer.send_and_wait(topic, b"{}", **record)
    broker = SimpleNamespace(sink="kafka", address=address, queues=[topic])
    inbox = Inbox("fraud", since=since.isoformat())

    async with consuming(
        inbox, broker, database.dsn, lambda _, e: checked.append(e.id)
    ):
        await eventually(lambda: "new" in checked, 120)

    assert checked == ["new"]
