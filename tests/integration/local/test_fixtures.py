"""The shared fixtures that the other tests rely on."""

import asyncio
import contextlib
import signal
import socket
import sys
import threading
import time
from typing import Any
lazy from collections.abc import Awaitable, Callable

import psycopg
import pytest
from aiokafka import AIOKafkaProducer

from tests.servers.proxy import Direction, Proxy
from tests.waiting import Stopwatch, eventually
lazy from tests.conftest import KafkaAddress
lazy from tests.servers.kafka import Topics
lazy from tests.servers.postgres import Source


async def test_source_has_its_own_outbox_and_slot(source: Source) -> None:
    await source.create_outbox()
    identifier = await source.insert_event("order", "7", payload={"n": 1})

    rows = await source.fetch("SELECT id::text, payload FROM outbox")
    slot = await source.slot_row()

    assert rows == [{"id": identifier, "payload": {"n": 1}}]
    assert slot is not None
    assert (slot["plugin"], slot["database"]) == (source.plugin, source.database)
    await source.drop_slot()
    assert await source.slot_row() is None


async def test_sources_are_isolated_from_each_other(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """A database may be reused, unless a test has altered it."""
    outer = await source_of("15")
    databases = []
    for change in ("CREATE SCHEMA more", "ALTER DATABASE {} SET work_mem = '1MB'"):
        async with type(outer)(outer.server, "15", "wal2json") as inner:
            left = await inner.fetch(
                "SELECT nspname FROM pg_namespace WHERE nspname = 'more'"
                " UNION SELECT relname FROM pg_class WHERE relname = 'outbox'"
                " UNION SELECT pubname FROM pg_publication"
            )
            assert left == []
            await inner.create_outbox()
            await inner.execute(change.format(inner.database))
        databases.append(inner.database)
        assert (
            await outer.fetch(
                "SELECT 1 FROM pg_replication_slots WHERE slot_name = %s", inner.slot
            )
            == []
        )
    assert (
        await outer.fetch("SELECT 1 FROM pg_database WHERE datname = %s", databases[1])
        == []
    )


@pytest.mark.kafka
async def test_records_are_read_back_unchanged(
    kafka: KafkaAddress, topic: str, topics: Topics
) -> None:
    await topics.create(topic, partitions=3)
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap_servers) as producer:
        for number in range(10):
            await producer.send_and_wait(topic, str(number).encode())

    arrived = await topics.read(topic, 10)

    assert sorted(int(record.value) for record in arrived) == list(range(10))
    assert len(await topics.read_to_end(topic)) == 10
    with pytest.raises(AssertionError, match="10 of 11 records"):
        await topics.read(topic, 11, deadline_s=3)


@pytest.mark.kafka
async def test_transaction_is_visible_only_after_commit(
    kafka: KafkaAddress, topic: str, topics: Topics
) -> None:
    await topics.create(topic)
    async with AIOKafkaProducer(
        bootstrap_servers=kafka.bootstrap_servers, transactional_id=topic
    ) as producer:
        async with producer.transaction():
            await producer.send_and_wait(topic, b"committed")
        await producer.begin_transaction()
        await producer.send_and_wait(topic, b"aborted")
        await producer.abort_transaction()

    records = await topics.read_to_end(topic)

    assert [record.value for record in records] == [b"committed"]


@pytest.mark.kafka
async def test_all_kafka_traffic_uses_the_proxy(
    kafka_proxy: Proxy, topic: str, topics: Topics
) -> None:
    """A send that would succeed on a direct connection fails while the proxy is cut."""
    await topics.create(topic)
    async with AIOKafkaProducer(
        bootstrap_servers=kafka_proxy.address, request_timeout_ms=1000
    ) as producer:
        await producer.send_and_wait(topic, b"x" * 10_000)
        assert kafka_proxy.carried(Direction.TO_SERVER) > 10_000

        await kafka_proxy.cut()
        sending = asyncio.ensure_future(producer.send_and_wait(topic, b"y"))
        await asyncio.wait([sending], timeout=0.3)
        assert not sending.done() or sending.exception() is not None
        await kafka_proxy.restore()
        await asyncio.wait([sending], timeout=10)
    assert sending.done()


async def test_cut_proxy_closes_and_refuses_connections(
    source_of: Callable[..., Awaitable[Source]], proxy: Callable[..., Awaitable[Proxy]]
) -> None:
    source = await source_of("18")
    line = await proxy(*source.host_and_port)
    dsn = source.dsn_through(line)
    connection = await psycopg.AsyncConnection.connect(dsn)

    await line.cut()

    with pytest.raises(psycopg.OperationalError):
        await connection.execute("SELECT 1")
    with pytest.raises(psycopg.OperationalError):
        await psycopg.AsyncConnection.connect(dsn)
    await line.restore()
    async with await psycopg.AsyncConnection.connect(dsn) as again:
        assert await (await again.execute("SELECT 1")).fetchone() == (1,)


@pytest.mark.parametrize("iterations", range(5))
async def test_cut_proxy_closes_a_connection_that_it_is_just_accepting(
    proxy: Callable[..., Awaitable[Proxy]], iterations: int
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        line = await proxy(*server.getsockname())
        with socket.create_connection((line.host, line.port), timeout=30) as client:
            for _ in range(iterations):
                await asyncio.sleep(0)

            await line.cut()

            with contextlib.suppress(ConnectionResetError):
                assert await asyncio.to_thread(client.recv, 1) == b""


async def test_stalled_proxy_keeps_connections_but_forwards_nothing(
    source_of: Callable[..., Awaitable[Source]], proxy: Callable[..., Awaitable[Proxy]]
) -> None:
    source = await source_of("18")
    line = await proxy(*source.host_and_port)
    dsn = source.dsn_through(line)
    async with await psycopg.AsyncConnection.connect(dsn) as connection:
        line.stall(Direction.TO_CLIENT)
        query = asyncio.ensure_future(connection.execute("SELECT 1"))
        await asyncio.wait([query], timeout=0.2)
        assert not query.done()
        line.resume()
        cursor: Any = await asyncio.wait_for(query, 5)
        assert await cursor.fetchone() == (1,)


async def test_proxy_delays_and_fragments_without_losing_bytes(
    source_of: Callable[..., Awaitable[Source]], proxy: Callable[..., Awaitable[Proxy]]
) -> None:
    source = await source_of("18")
    line = await proxy(*source.host_and_port)
    line.chunk(1)
    line.delay(0.05, Direction.TO_SERVER)
    async with await psycopg.AsyncConnection.connect(source.dsn_through(line)) as slow:
        started = asyncio.get_running_loop().time()
        cursor = await slow.execute("SELECT repeat('x', 5000)")
        row = await cursor.fetchone()
    assert row == ("x" * 5000,)
    assert asyncio.get_running_loop().time() - started >= 0.05


async def test_wait_timeout_reports_the_last_value() -> None:
    seen = iter([0, 0, 3])
    assert await eventually(lambda: next(seen)) == 3
    with pytest.raises(AssertionError, match=r"not within 0.05 s: the moon; last: 0"):
        await eventually(lambda: 0, 0.05, what="the moon")


MEASURED = """
import sys, time
from tests.waiting import Stopwatch
began = time.monotonic()
with Stopwatch() as watch:
    print("started", flush=True)
    sys.stdin.readline()
print(watch.seconds, time.monotonic() - began)
"""


async def test_stopwatch_excludes_time_in_which_the_process_did_not_run() -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", MEASURED),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    assert await process.stdout.readline() == b"started\n"
    process.send_signal(signal.SIGSTOP)
    stopped_at = time.monotonic()
    await eventually(lambda: time.monotonic() - stopped_at > 1.0)
    process.send_signal(signal.SIGCONT)
    out, _ = await process.communicate(b"\n")

    measured_s, passed_s = map(float, out.split())
    assert measured_s < 0.9
    assert passed_s > 1.0


def test_stopwatch_measures_a_wait() -> None:
    with Stopwatch() as watch:
        threading.Event().wait(0.3)
    assert 0 < watch.seconds < 0.5
