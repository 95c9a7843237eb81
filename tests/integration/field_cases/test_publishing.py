"""A broker outage, an oversized record or a missing topic loses or blocks events.

The cases also cover NULL and empty values, and shutdown with events in flight. They run
``cdc run`` as a process, against a real Kafka.
"""

import asyncio
import signal
from typing import Any
lazy from collections.abc import Awaitable, Callable

import pytest

from tests.relays.process import RelayProcess, environment
from tests.servers.kafka import Topics, run_as_printed
from tests.waiting import eventually
from walferry_base.lsn import Lsn
lazy from cdc.local import LocalPostgres
lazy from tests.servers.kafka_security import SharedKafka
lazy from tests.servers.postgres import Source
lazy from tests.servers.proxy import Proxy

IS_SENT = """
SELECT sent_lsn >= %s::pg_lsn FROM pg_stat_replication
  JOIN pg_replication_slots ON active_pid = pid WHERE slot_name = %s
"""


@pytest.fixture
async def outbox(source_of: Callable[..., Awaitable[Source]]) -> Source:
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    return source


def to_kafka(source: Source, servers: str, topic: str, **more: str) -> dict[str, str]:
    return environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=servers,
        CDC_OUTBOX__TOPIC=topic,
        CDC_OUTBOX__COLUMNS__HEADERS="headers",
        **more,
    )


async def confirmed(source: Source) -> Lsn:
    """Return the LSN that a stopped relay has confirmed."""
    row = await source.slot_at_rest()
    assert row is not None
    return Lsn.parse(row["confirmed_flush_lsn"])


async def in_flight(relay: RelayProcess, count: int) -> None:
    """Wait until ``count`` events are in flight."""

    async def are_there() -> bool:
        return await relay.metric("walferry_in_flight_events") == count

    await eventually(are_there, 10.0, what=f"{count} events in flight")


async def test_broker_outage_causes_no_loss(
    outbox: Source, kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    """The replication connection survives, and there are no duplicates."""
    await topics.create(topic)
    async with RelayProcess(to_kafka(outbox, kafka_proxy.address, topic)) as relay:
        await relay.streaming()
        ids = [await outbox.insert_event("order", f"k-{n % 3}") for n in range(5)]
        await topics.read(topic, 5)
        row = await outbox.slot_row()
        assert row is not None

        await kafka_proxy.cut()
        ids += [await outbox.insert_event("order", f"k-{n % 3}") for n in range(5)]
        await eventually(
            lambda: relay.metric("walferry_in_flight_events"), 10.0, what="it waits"
        )
        await kafka_proxy.restore()
        records = await topics.read(topic, 10, 40.0)

        assert [dict(r.headers)["id"].decode() for r in records] == ids
        now = await outbox.slot_row()
        assert now is not None
        assert now["active_pid"] == row["active_pid"]
        assert await relay.stop() == 0


@pytest.mark.parametrize("trouble", ["gone", "silent"])
async def test_unresponsive_broker_is_reported(
    outbox: Source, kafka_proxy: Proxy, topics: Topics, topic: str, trouble: str
) -> None:
    """The report names the broker, the duration and the backlog, until it recovers."""
    await topics.create(topic)
    async with RelayProcess(to_kafka(outbox, kafka_proxy.address, topic)) as relay:
        await relay.streaming()
        await outbox.insert_event()
        # The event reaches the topic slightly before the relay counts it.
        await relay.shows("walferry_events_published_total", 1)
        await (kafka_proxy.cut() if trouble == "gone" else _stall(kafka_proxy))
        for _ in range(3):
            await outbox.insert_event()

        async def unready() -> str:
            status, reason = await relay.get("/readyz")
            return reason if status == 503 else ""

        reason = await eventually(unready, 10.0, what="it is not ready")
        assert f"Kafka at {kafka_proxy.address} has acknowledged nothing" in reason
        assert "cannot be reached" in reason or trouble == "silent"
        assert "3 events wait" in reason
        assert (await relay.status())["troubles"]
        await relay.logged(event="broker_silent")
        assert await relay.metric("walferry_oldest_unacked_seconds") > 3

        await (kafka_proxy.restore() if trouble == "gone" else _resume(kafka_proxy))
        await relay.streaming()
        await relay.logged(event="broker_answers")
        await relay.shows("walferry_oldest_unacked_seconds", 0)
        assert len(await topics.read_to_end(topic)) == 4


async def _stall(proxy: Proxy) -> None:
    proxy.stall()


async def _resume(proxy: Proxy) -> None:
    proxy.resume()


async def test_a_stop_does_not_wait_for_a_broker_that_never_comes_back(
    outbox: Source, kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    settings = to_kafka(outbox, kafka_proxy.address, topic, CDC_GRACE_S="1")
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await kafka_proxy.cut()
        before = Lsn.parse(await outbox.value("SELECT pg_current_wal_lsn()::text"))
        event_id = await outbox.insert_event()
        await eventually(lambda: relay.metric("walferry_in_flight_events"), 10.0)
        began = asyncio.get_running_loop().time()

        assert await relay.stop() == 5

        assert asyncio.get_running_loop().time() - began < 8.0
        assert await confirmed(outbox) <= before
        assert "unacknowledged" in relay.stderr
    await kafka_proxy.restore()
    async with RelayProcess(settings) as again:
        await again.streaming()
        (record,) = await topics.read(topic, 1, 40.0)
    assert dict(record.headers)["id"].decode() == event_id


async def test_oversized_record_is_named_if_it_stops_the_relay(
    outbox: Source, kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    before = Lsn.parse(await outbox.value("SELECT pg_current_wal_lsn()::text"))
    connection = await outbox.open()
    async with connection.transaction():
        for number in range(3):
            await outbox.insert_event("order", "k", payload=number)
        large = await outbox.insert_event("order", "k", payload="x" * 1_200_000)
        for number in range(3, 6):
            await outbox.insert_event("order", "k", payload=number)

    settings = to_kafka(outbox, kafka.bootstrap_servers, topic)
    async with RelayProcess(settings | {"CDC_ON_REFUSED": "stop"}) as relay:
        assert await relay.exited(30.0) == 5

    (line,) = [entry for entry in relay.log if entry["event"] == "giving_up"]
    assert large in line["reason"]
    assert "1048576" in line["reason"]
    assert line["remedy"]
    values = [record.value for record in await topics.read_to_end(topic)]
    assert values == [b"0", b"1", b"2"][: len(values)]
    assert await confirmed(outbox) <= before


async def test_an_unknown_topic_does_not_block_other_topics(
    outbox: Source, local_kafka: SharedKafka, topics: Topics, topic: str
) -> None:
    """The printed command creates the topic."""
    await topics.create(f"{topic}.order")
    settings = to_kafka(
        outbox, local_kafka.bootstrap_servers, topic + ".{aggregatetype}"
    )
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await outbox.insert_event("ordr", "1")
        await outbox.insert_event("order", "2")
        await outbox.insert_event("ordr", "3")
        await topics.read(f"{topic}.order", 1)

        async def told() -> str:
            status, reason = await relay.get("/readyz")
            return reason if status == 200 and f"{topic}.ordr" in reason else ""

        reason = await eventually(told, 10.0, what="the missing topic is told")
        assert await relay.metric("walferry_in_flight_events") >= 1
        assert (await relay.status())["window_full_s"] == 0
        await asyncio.to_thread(run_as_printed, local_kafka, reason)
        records = await topics.read(f"{topic}.ordr", 2)
        assert [record.key for record in records] == [b"1", b"3"]
        assert await relay.stop() == 0


async def test_acknowledged_events_free_the_window_while_others_wait(
    outbox: Source, kafka: Any, topics: Topics, topic: str
) -> None:
    """The window is 1 MiB; each transaction has a waiting event, and 4 MB pass."""
    await topics.create(f"{topic}.order")
    settings = to_kafka(outbox, kafka.bootstrap_servers, topic + ".{aggregatetype}")
    async with RelayProcess(settings | {"CDC_WINDOW__BYTES": "1048576"}) as relay:
        await relay.streaming()
        await outbox.insert_event("ordr", "0")
        await in_flight(relay, 1)
        for number in range(1, 21):
            await outbox.execute(
                "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
                " SELECT CASE n WHEN 50 THEN 'ordr' ELSE 'order' END, %s, 't',"
                " to_jsonb(repeat('x', 2000)) FROM generate_series(1, 100) n",
                number,
            )
        assert len(await topics.read(f"{topic}.order", 20 * 99, 30.0)) == 20 * 99
        await in_flight(relay, 21)

        await topics.create(f"{topic}.ordr")
        records = await topics.read(f"{topic}.ordr", 21)
        assert [record.key for record in records] == [b"%d" % n for n in range(21)]
        assert await relay.stop() == 0


async def test_illegal_topic_name_stops_the_relay_and_the_error_names_the_event(
    outbox: Source, kafka: Any, topics: Topics, topic: str
) -> None:
    await topics.create(f"{topic}.order")
    await outbox.insert_event("order", "1")
    bad = await outbox.insert_event("bad topic/!", "2")
    settings = to_kafka(outbox, kafka.bootstrap_servers, topic + ".{aggregatetype}")

    async with RelayProcess(settings) as relay:
        assert await relay.exited() == 5

    (line,) = [entry for entry in relay.log if entry["event"] == "giving_up"]
    assert bad in line["reason"]
    assert "not legal" in line["reason"]
    (record,) = await topics.read_to_end(f"{topic}.order")
    assert record.key == b"1"


async def test_null_empty_and_absent_are_distinct(
    outbox: Source, kafka: Any, topics: Topics, topic: str
) -> None:
    await outbox.execute("ALTER TABLE outbox ALTER aggregateid DROP NOT NULL")
    await topics.create(topic, partitions=3)
    settings = to_kafka(outbox, kafka.bootstrap_servers, topic)
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        for row in (
            "('o', '', 't', '1')",
            "('o', 'k', 't', NULL)",
            "('o', 'k', 't', 'null')",
            "('o', NULL, 't', '2')",
            "('o', 'foobar', 't', '3')",
        ):
            await outbox.execute(
                "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
                f" VALUES {row}"
            )
        records = await topics.read(topic, 5)
        await outbox.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES"
            " ('o', NULL, 't')"
        )
        assert await relay.exited() == 5

    found = {(record.key, record.value) for record in records}
    assert found == {
        (b"", b"1"),
        (b"k", None),
        (b"k", b"null"),
        (None, b"2"),
        (b"foobar", b"3"),
    }
    places = {record.key: record.partition for record in records}
    assert places[b""] == 0
    assert places[b"foobar"] == 0
    assert "neither key nor payload" in relay.stderr


async def test_stop_drains_and_confirms_the_last_position(
    outbox: Source, kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    """The broker is slow; events in flight at the signal are not resent."""
    await topics.create(topic)
    settings = to_kafka(outbox, kafka_proxy.address, topic, CDC_GRACE_S="15")
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await outbox.insert_event("order", "warm")
        await relay.shows("walferry_events_published_total", 1)
        kafka_proxy.stall()
        # The transaction must arrive in one read, because the relay stops reading once
        # a few batches are unacknowledged.
        relay.signal(signal.SIGSTOP)
        await outbox.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type)"
            " SELECT 'o', 'k', 't' FROM generate_series(1, 200)"
        )
        end = Lsn.parse(await outbox.value("SELECT pg_current_wal_lsn()::text"))
        await eventually(lambda: outbox.value(IS_SENT, str(end), outbox.slot))
        relay.signal(signal.SIGCONT)
        await in_flight(relay, 200)

        relay.signal(signal.SIGTERM)
        await relay.logged(event="state", state="draining")
        kafka_proxy.delay(0.1)
        kafka_proxy.resume()

        assert await relay.exited(25.0) == 0, relay.stderr
        assert await confirmed(outbox) >= end
        for noise in ("Task was destroyed", "never retrieved", "Unclosed", "Traceback"):
            assert noise not in relay.stderr
    kafka_proxy.delay(0.0)

    async with RelayProcess(settings) as again:
        await again.streaming()
        await outbox.insert_event("order", "last")
        records = await topics.read(topic, 202)
    assert len(records) == 202


async def test_second_signal_stops_the_relay_at_once(
    outbox: Source, kafka_proxy: Proxy, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    settings = to_kafka(outbox, kafka_proxy.address, topic, CDC_GRACE_S="60")
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await outbox.insert_event("order", "warm")
        await topics.read(topic, 1)
        kafka_proxy.stall()
        await outbox.insert_event()
        await eventually(lambda: relay.metric("walferry_in_flight_events"), 10.0)
        relay.signal(signal.SIGTERM)
        await relay.logged(event="state", state="draining")

        relay.signal(signal.SIGINT)

        assert await relay.exited(10.0) == 5
    kafka_proxy.resume()


async def test_dead_broker_does_not_block_a_server_shutdown(
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
    kafka_proxy: Proxy,
    topics: Topics,
    topic: str,
) -> None:
    server = private_postgres("18")
    source = await source_of("18", "pgoutput", server=server)
    await source.create_outbox()
    await topics.create(topic)
    settings = to_kafka(source, kafka_proxy.address, topic)
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        kafka_proxy.stall()
        ids = []
        # The first event is in flight, the second is queued, and the third blocks
        # publishing.
        for count in range(1, 4):
            ids.append(await source.insert_event())
            await in_flight(relay, count)

        async with asyncio.timeout(20):
            await asyncio.to_thread(server.restart, "fast")

        kafka_proxy.resume()
        records = await topics.read(topic, 3, 40.0)
        assert {dict(r.headers)["id"].decode() for r in records} == set(ids)
