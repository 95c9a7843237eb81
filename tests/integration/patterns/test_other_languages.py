"""The consumers in Go and Node.js apply each event once, or stop in front of it."""

import asyncio
import json
import uuid
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from psycopg.conninfo import conninfo_to_dict

from cdc.local.kafka_jars import kafka_jars
from tests.conftest import KAFKA_VERSION
from tests.guides import blocks
from tests.integration.audit.stage import FINDINGS, ask, counted
from tests.servers.kafka import run_as_printed
from tests.services.example_consumers import place
from tests.services.other_languages import Program, build, stop
from tests.services.patterns import KafkaRelay, blocked, held
from tests.services.transactions import uri
from tests.waiting import eventually

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.kafka,
    pytest.mark.slow,
    pytest.mark.timeout(900),  # Go may have to compile its whole standard library
]

PAGE = "examples/consumers/README.md"
PATIENCE_S = 120


@dataclass
class Billing:
    """An example, the relay in front of it, and what it leaves behind."""

    program: Program
    relay: KafkaRelay
    name: str
    topic: str

    async def invoices(self):
        rows = await self.relay.source.fetch("SELECT * FROM invoice ORDER BY total")
        return [(row["order_id"], row["total"]) for row in rows]

    async def has_billed(self, count):
        async def is_billed():
            return len(await self.invoices()) >= count

        await eventually(is_billed, PATIENCE_S)

    async def offsets(self):
        """Return the group's committed offset for each partition that has one."""
        async with AIOKafkaConsumer(
            bootstrap_servers=self.relay.servers,
            group_id=self.name,
            enable_auto_commit=False,
        ) as group:
            found = {
                n: await group.committed(TopicPartition(self.topic, n))
                for n in range(3)
            }
        return {n: offset for n, offset in found.items() if offset is not None}

    async def has_committed(self, records):
        ends = {record.partition: record.offset + 1 for record in records}

        async def is_committed():
            return await self.offsets() == ends

        await eventually(is_committed, PATIENCE_S)

    async def send(self, payload, *, kind="OrderPlaced", partition=0, headers=None):
        """Write a record without the relay."""
        async with AIOKafkaProducer(bootstrap_servers=self.relay.servers) as producer:
            return await producer.send_and_wait(
                self.topic,
                json.dumps(payload).encode(),
                partition=partition,
                headers=headers_of(kind) if headers is None else headers,
            )

    async def send_aborted(self, payload):
        async with AIOKafkaProducer(
            bootstrap_servers=self.relay.servers, transactional_id=self.name
        ) as producer:
            await producer.begin_transaction()
            value, headers = json.dumps(payload).encode(), headers_of("OrderPlaced")
            for n in range(3):
                await producer.send_and_wait(self.topic, value, None, n, None, headers)
            await producer.abort_transaction()


def headers_of(kind):
    return [("id", str(uuid.uuid4()).encode()), ("type", kind.encode())]


def orders(numbers):
    return [{"id": str(n), "total": n, "key": n % 17} for n in numbers]


@pytest.fixture(params=["go", "node"])
async def billing(request, service, topic, tmp_path):
    relay = await service("order")
    await relay.source.execute(*blocks(PAGE, "sql")[:1])
    names = {"name": f"billing-{topic}", "topic": f"{topic}.order"}
    command = await asyncio.to_thread(build, request.param, tmp_path / "copy", **names)
    variables = {"KAFKA": relay.servers, "DATABASE_URL": uri(relay.source.dsn)}
    return Billing(Program(command, variables), relay, **names)


async def test_each_order_is_billed_once_despite_kills_and_duplicates(billing, topics):
    relay, database, program = billing.relay, billing.relay.source, billing.program
    await billing.send_aborted({"id": "aborted", "total": -1})
    async with relay.process() as process:
        await process.streaming()
        await place(database, *orders(range(3)), kind="OrderShipped")
        await place(database, *orders(range(30)))
        await topics.read(billing.topic, 33)

        # One kill before the transaction's commit, and one before the offset's.
        for at_commit in False, True:
            async with (
                held(database, "invoice", at_commit=at_commit),
                program.running(),
            ):
                await blocked(database)
            assert len(await billing.invoices()) == at_commit
        assert await database.value("SELECT count(*) FROM walferry_inbox") == 1

        async with program.running(PGAPPNAME="first") as first:
            await billing.has_billed(30)
            await relay.succeeds("replay", "--since", "1h", "--yes")
            async with program.running() as second:
                await place(database, *orders(range(30, 60)))
                await billing.has_billed(60)
                await stop(first)
                await place(database, *orders(range(60, 90)))
                await billing.has_committed(await topics.read(billing.topic, 126))
                await stop(second)

        assert await billing.invoices() == [(str(n), n) for n in range(90)]
        audit = "audit", "--inbox", database.dsn, "--consumer", billing.name
        audit += "--type", "OrderPlaced", "--grace", "0s"
        assert counted(await ask(relay, *audit)) == {"applied": 90}

        await place(database, *orders([90]))

        async def is_missed():
            report = await ask(relay, *audit, code=FINDINGS)
            return counted(report) == {"applied": 90, "not_recorded": 1}

        await eventually(is_missed, PATIENCE_S)


@pytest.mark.parametrize(
    ("payload", "options", "named"),
    [
        ({"id": "2", "total_cents": 200}, {}, '"total"'),
        ({"total": 2}, {}, '"id"'),
        ({"id": "2", "total": 2}, {"kind": "OrderPlacedV2"}, "OrderPlacedV2"),
        ({"id": "2", "total": 2}, {"headers": [("type", b"OrderPlaced")]}, '"id"'),
    ],
    ids=["renamed field", "missing field", "unknown type", "no event id"],
)
async def test_it_stops_in_front_of_an_unusable_event(billing, payload, options, named):
    await billing.send({"id": "free", "total": 0, "added": True})
    unusable = await billing.send(payload, **options)
    await billing.send({"id": "behind", "total": 3})

    for _ in range(2):
        printed = await billing.program.fails()
        assert named in printed
        assert f"offset {unusable.offset}" in printed

    assert await billing.invoices() == [("free", 0)]
    assert await billing.relay.source.value("SELECT count(*) FROM walferry_inbox") == 1
    assert await billing.offsets() == {0: unusable.offset}


async def test_it_stops_at_deleted_events_until_its_group_is_moved(
    billing, kafka, topics
):
    program = billing.program
    first = await billing.send({"id": "1", "total": 1})
    async with program.running() as process:
        await billing.has_committed([first])
        await stop(process)
    await billing.send({"id": "deleted", "total": 2})
    last = await billing.send({"id": "3", "total": 3})
    await topics.delete_records(billing.topic, 0, last.offset)

    for _ in range(2):
        assert "partition 0: Kafka has deleted" in await program.fails()
    assert await billing.invoices() == [("1", 1)]

    (remedy,) = (one for one in blocks(PAGE, "sh") if "--reset-offsets" in one)
    remedy = remedy.replace("billing", billing.name)
    jars = kafka_jars(KAFKA_VERSION, print)
    tools = SimpleNamespace(version=KAFKA_VERSION, _jars=jars, **vars(kafka))

    async def is_moved():  # the tool refuses until the last member has timed out
        await asyncio.to_thread(run_as_printed, tools, remedy)
        return (await billing.offsets())[0] == last.offset

    await eventually(is_moved, PATIENCE_S)
    async with program.running():
        await billing.has_billed(2)
    assert await billing.invoices() == [("1", 1), ("3", 3)]


async def test_it_goes_on_when_an_idle_partitions_markers_are_deleted(billing, topics):
    await billing.send({"id": "1", "total": 1})
    async with billing.program.running() as process:
        await billing.has_billed(1)
        await billing.send_aborted({"id": "aborted", "total": -1})

        async def has_passed_the_markers():
            return await billing.offsets() == {0: 3, 1: 2, 2: 2}

        await eventually(has_passed_the_markers, PATIENCE_S)
        await stop(process)
    await topics.delete_records(billing.topic, 0, 3)

    await billing.send({"id": "2", "total": 2})
    async with billing.program.running() as process:
        await billing.has_billed(2)
        await stop(process)


async def test_it_has_no_default_address(billing):
    """Even without its check, it would get no further than the test's Postgres."""
    server = conninfo_to_dict(billing.relay.source.dsn)
    confined = {
        "PGHOST": server["host"],
        "PGPORT": server["port"],
        "PGDATABASE": "none",
    }
    nowhere = billing.program.variables["DATABASE_URL"] + "_none"

    assert "KAFKA" in await billing.program.fails(KAFKA="", DATABASE_URL=nowhere)
    assert "DATABASE_URL" in await billing.program.fails(DATABASE_URL="", **confined)


@pytest.mark.parametrize("billing", ["node"], indirect=True)
async def test_node_reads_a_partition_that_is_added_while_it_runs(billing, topics):
    await billing.send({"id": "1", "total": 1})
    async with billing.program.running() as process:
        await billing.has_billed(1)
        await topics.grow(billing.topic, 4)
        await billing.send({"id": "2", "total": 2}, partition=3)
        await billing.has_billed(2)
        await stop(process)
