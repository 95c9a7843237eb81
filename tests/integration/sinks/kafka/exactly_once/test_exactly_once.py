"""Each event is in the log exactly once, however its producer ended."""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
from aiokafka import codec
from aiokafka.admin import NewPartitions
from aiokafka.structs import TopicPartition
from structlog.testing import capture_logs

from cdc.errors import RequirementMissing, SinkUncertain
from cdc.outbox import Event
from cdc.position import Identity, Position
from cdc.settings import Settings
from cdc.sinks import StoredPosition
from cdc.sinks.kafka.client.errors import Superseded
from cdc.sinks.kafka.exactly_once.takeover import TAKE_OVER_LIMIT_S
from cdc.sinks.kafka.session import PATIENCE_S
from cdc.sinks.kafka.sink import KafkaSink
from cdc.sinks.kafka.stores.positions import KafkaPositions
from slots.lsn import Lsn
from tests.conftest import KAFKA_VERSION
from tests.integration.sinks.kafka.events import batch, now_ms, options, values
from tests.servers.kafka import Topics
from tests.servers.kafka_cluster import KafkaCluster
from tests.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from cdc.sinks.kafka.settings import KafkaSettings
    from cdc.sinks.kafka.stores.published_offsets import PublishedOffsets
    from tests.servers.kafka_security import SharedKafka
    from tests.servers.proxy import Proxy

pytestmark = pytest.mark.kafka

RELAY = "shop.walferry"
COORDINATOR = "__transaction_state"
"""The leader of this topic's only partition is the transaction coordinator."""


def event(topic: str, lsn: int, *, key: bytes = b"key", number: int = 0) -> Event:
    """Build an event whose transaction commits at the given LSN."""
    event_id = str(uuid.uuid4()).encode()
    headers: list[tuple[str, bytes | None]] = [
        ("id", event_id),
        ("cdc.position", b"0000-%016X-%08X" % (lsn, number)),
        ("cdc.committed", b"2026-01-31T12:00:00.123456Z"),
    ]
    value = b"%d" % lsn
    return Event(event_id.decode(), topic, key, value, headers, now_ms(), key, 300)


class Relay:
    """A sink, driven the way a relay's session drives it."""

    def __init__(self, settings: KafkaSettings) -> None:
        self.sink = KafkaSink(settings, f"walferry-{RELAY}")
        self.term = 0

    @contextlib.asynccontextmanager
    async def leading(self) -> AsyncIterator[KafkaSink]:
        """Read the position and act as the leader during the block."""
        async with self.sink.positions as positions:
            stored = await positions.read(RELAY)
            self.term = 1 if stored is None else stored.term + 1
            self.sink.is_leader = True
            async with self.sink:
                await self.store(0)
                yield self.sink

    async def store(self, lsn: int) -> None:
        """Store a position at this LSN."""
        position = Position(
            name=RELAY,
            term=self.term,
            epoch=0,
            end_lsn=Lsn(lsn),
            identity=Identity(
                system_id="1",
                timeline=1,
                database="shop",
                slot="walferry",
                plugin="pgoutput",
            ),
        )
        stored = StoredPosition(RELAY, self.term, position.document())
        await self.sink.positions.write(stored)


@pytest.fixture
async def settings(kafka: Any, topic: str) -> KafkaSettings:
    """Sink settings with a position topic that is unique to this test."""
    given = options(kafka.bootstrap_servers, state_topic=f"{topic}.positions")
    await KafkaSink(given).positions.make()
    return given


async def test_events_from_an_earlier_run_are_not_resent(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """That run died with everything acknowledged but no position stored."""
    await topics.create(topic, partitions=3)
    keys = [b"a", b"b", b"c", b"d"]
    first = [event(topic, 100 + lsn, key=keys[lsn % 4]) for lsn in range(20)]
    later = [event(topic, 200 + lsn, key=keys[lsn % 4]) for lsn in range(20)]

    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(first)))
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(first[:10])))
        await (await sink.publish(batch(first[10:], later)))

    sent = {one.value for one in (*first, *later)}
    arrived = values(await topics.read_to_end(topic))
    assert len(arrived) == len(sent)
    assert set(arrived) == sent


async def test_events_flow_without_the_library_for_the_topic_codec(
    settings: KafkaSettings,
    topics: Topics,
    topic: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A topic may have its own codec, which makes the read-back impossible."""
    await topics.create(topic, configs={"compression.type": "zstd"})
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(event(topic, 100))))

    with monkeypatch.context() as lacking, capture_logs() as log:
        lacking.setattr(codec, "has_zstd", lambda: False)
        async with Relay(settings).leading() as sink:
            await (await sink.publish(batch(event(topic, 200))))

    assert values(await topics.read_to_end(topic)) == [b"100", b"200"]
    (line,) = [one for one in log if one["event"] == "topic_at_least_once"]
    assert line["remedy"] == "pip install 'walferry[compression]'"

    settings = settings.model_copy(update={"require_exactly_once": True})
    monkeypatch.setattr(codec, "has_zstd", lambda: False)
    with pytest.raises(RequirementMissing, match="compressed by the broker"):
        async with Relay(settings).leading():
            pass


async def test_stale_producer_is_fenced(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """Even on a partition that it has never written to."""
    await topics.create(topic, partitions=2)
    keys = {0: b"a", 1: b"c"}  # by partition

    async with Relay(settings).leading() as sleeper:
        await (await sleeper.publish(batch(event(topic, 100, key=keys[0]))))
        async with Relay(settings).leading() as sink:
            for lsn, key in ((200, keys[0]), (300, keys[1])):
                with pytest.raises(SinkUncertain):
                    await (await sleeper.publish(batch(event(topic, lsn, key=key))))
            await (await sink.publish(batch(event(topic, 200, key=keys[0]))))

    assert values(await topics.read_to_end(topic)) == [b"100", b"200"]


async def test_fenced_producer_reports_the_reason(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    await topics.create(topic)

    async with Relay(settings).leading() as sleeper:
        await (await sleeper.publish(batch(event(topic, 100))))
        async with Relay(settings).leading():
            with pytest.raises(Superseded, match="a later start of this relay"):
                await (await sleeper.publish(batch(event(topic, 200))))


def test_startup_timeout_outlasts_the_wait_for_a_transaction_coordinator() -> None:
    """A single broker cannot create the coordinator's topic with three replicas.

    Three is the default. A relay that exited first would wait just as long after each
    restart, and never publish.
    """
    startup_timeout_s = Settings.model_fields["startup_timeout_s"].default

    assert startup_timeout_s > PATIENCE_S + TAKE_OVER_LIMIT_S


async def test_added_partitions_cause_no_duplicates(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """A resent event's key may now map to another partition."""
    await topics.create(topic, partitions=1)
    events = [event(topic, lsn, key=b"%d" % lsn) for lsn in range(100, 130)]

    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(events[:10])))
        await topics._admin.create_partitions({topic: NewPartitions(4)})
        await eventually(lambda: _grown(sink, topic), what="the growth is known")
        await (await sink.publish(batch(events[10:20])))
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(events)))

    arrived = await topics.read_to_end(topic)
    assert sorted(values(arrived)) == [one.value for one in events]
    assert {record.partition for record in arrived} == {0, 1, 2, 3}


async def test_incomplete_partition_metadata_is_fetched_again(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """Otherwise the earlier run's events in the other partitions would be missed."""
    await topics.create(topic, partitions=3)
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(event(topic, 100))))
        known, once = (
            sink._session.sender.topics.known(topic),
            sink._session.sender.once,
        )
        assert known is not None
        assert once is not None
        once._covered.clear()
        behind = replace(known, partitions=2)

        await once.cover([behind], limit_s=20)
        assert not once.covers(behind)
        await once.cover([known], limit_s=20)
        assert once.covers(known)


async def _grown(sink: KafkaSink, topic: str) -> bool:
    client = sink._session.sender.producer.connections
    await client.force_metadata_update()
    return len(client.cluster.partitions_for_topic(topic)) == 4


async def test_changed_topic_template_causes_no_duplicates(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """``CDC_OUTBOX__TOPIC`` was changed before the next run."""
    await topics.create(topic)
    other = await topics.create(f"{topic}.other")
    before = event(topic, 100)

    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(before)))
    async with Relay(settings).leading() as sink:
        again = before._replace(topic=other)
        await (await sink.publish(batch(again, event(other, 200))))

    assert values(await topics.read_to_end(topic)) == [b"100"]
    assert values(await topics.read_to_end(other)) == [b"200"]


async def test_different_event_at_an_already_published_position_is_published(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """The rows before it belong to a table removed from ``CDC_OUTBOX__TABLES``."""
    await topics.create(topic)
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(event(topic, 100, number=0))))

    other = event(topic, 100, number=0)._replace(value=b"other")
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(other)))

    assert values(await topics.read_to_end(topic)) == [b"100", b"other"]


async def test_recreated_topic_receives_later_events(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """The old log's offsets do not apply to the new one."""
    await topics.create(topic)
    relay = Relay(settings)
    async with relay.leading() as sink:
        for lsn in range(100, 120):
            await (await sink.publish(batch(event(topic, lsn))))
            await relay.store(lsn + 1)
    await topics._admin.delete_topics([topic])
    await _create_again(topics, topic)

    events = [event(topic, lsn) for lsn in range(200, 205)]
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(events)))
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(events)))

    assert values(await topics.read_to_end(topic)) == [one.value for one in events]


async def test_topic_can_be_recreated_with_fewer_partitions(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """The lower count must not be mistaken for incomplete metadata."""
    await topics.create(topic, partitions=2)
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(event(topic, 100))))
    await topics.create_again(topic)

    events = [event(topic, lsn) for lsn in (200, 300, 400)]
    for number in range(1, 4):
        async with Relay(settings).leading() as sink, asyncio.timeout(10):
            await (await sink.publish(batch(events[:number])))

    assert values(await topics.read_to_end(topic)) == [one.value for one in events]


async def _create_again(topics: Topics, topic: str) -> None:
    async def created() -> bool:
        try:
            await topics.create(topic)
        except Exception:  # noqa: BLE001 - it is still being deleted
            return False
        return True

    await eventually(created, what="the topic is made again")


async def test_only_the_end_of_the_log_is_read_back(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    await topics.create(topic)
    relay = Relay(settings)
    async with relay.leading() as sink:
        for lsn in range(100, 130):
            await (await sink.publish(batch(event(topic, lsn))))
            await relay.store(lsn + 1)

    async with Relay(settings).leading() as sink:
        ((_, found),) = sink.positions.offsets.topics.items()
        assert found.offsets[0] >= 25


async def test_slow_read_back_resumes_instead_of_restarting(
    kafka_proxy: Proxy,
    settings: KafkaSettings,
    topics: Topics,
    topic: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """While one topic is missing for days, the others collect days of events."""
    await topics.create(topic)
    before = [event(topic, lsn) for lsn in range(100, 160)]
    async with Relay(settings).leading() as sink:
        for one in before:
            await (await sink.publish(batch(one)))

    monkeypatch.setattr("cdc.sinks.kafka.exactly_once.read_back._PARTITION_BYTES", 1)
    monkeypatch.setattr("cdc.sinks.kafka.session.FENCE_LIMIT_S", 1.0)
    monkeypatch.setattr("cdc.sinks.kafka.waiting_topics.FENCE_LIMIT_S", 1.0)
    through = settings.model_copy(update={"bootstrap_servers": kafka_proxy.address})
    kafka_proxy.delay(0.05)
    async with Relay(through).leading() as sink:
        held = await sink.publish(batch(before, event(topic, 200)))
        async with asyncio.timeout(40):
            await held

    arrived = values(await topics.read_to_end(topic))
    assert arrived == [*(one.value for one in before), b"200"]


async def test_records_of_other_producers_are_read_back_only_once(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """They may outnumber the relay's own events a thousand to one."""
    await topics.create(topic)
    relay = Relay(settings)
    async with relay.leading() as sink:
        await (await sink.publish(batch(event(topic, 100))))
        await relay.store(101)
    async with KafkaSink(settings, "another") as other:
        for lsn in range(20):
            await (await other.publish(batch(event(topic, lsn))))

    async with relay.leading():
        await relay.store(102)
    async with relay.leading() as sink:
        ((_, found),) = sink.positions.offsets.topics.items()
        assert found.offsets[0] > 20


async def test_at_least_once_events_are_not_read_back(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """That could mean reading weeks of events."""
    await topics.create(topic)
    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(event(topic, 100))))
    changed = settings.model_copy(update={"delivery": "at_least_once"})
    async with Relay(changed).leading() as sink:
        await (await sink.publish(batch(event(topic, 200))))

    async with Relay(settings).leading() as sink:
        assert sink.positions.offsets.topics == {}
        await (await sink.publish(batch(event(topic, 300))))

    assert values(await topics.read_to_end(topic)) == [b"100", b"200", b"300"]


async def test_topic_is_stored_before_first_event_despite_a_race(
    settings: KafkaSettings,
    topics: Topics,
    topic: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One task stores a topic while another adds one and is cancelled."""
    names = [await topics.create(f"{topic}.{name}") for name in ("first", "second")]
    async with Relay(settings).leading() as sink:
        await sink._session.sender.topics.find(names)
        first, second = (sink._session.sender.topics.known(name) for name in names)
        once = sink._session.sender.once
        assert once is not None
        assert first is not None
        assert second is not None
        write, is_answered = sink.positions.write_offsets, asyncio.Event()

        async def write_slowly(offsets: PublishedOffsets) -> None:
            if first.name in offsets.topics and second.name not in offsets.topics:
                await write(offsets)
                await is_answered.wait()
            else:
                await asyncio.Event().wait()

        monkeypatch.setattr(sink.positions, "write_offsets", write_slowly)
        storing = asyncio.create_task(once.cover([first], limit_s=20))
        await eventually(lambda: first.name in once.offsets.topics, what="it is added")
        await once.cover([second], limit_s=0.5)
        is_answered.set()
        await storing
        monkeypatch.undo()
        await once.cover([second], limit_s=20)

        assert once.covers(second)
        async with KafkaPositions(settings) as positions:
            await positions.read(RELAY)
            assert {*names} == {*positions.offsets.topics}


async def test_unreadable_partition_delays_no_other_topic(
    local_kafka: SharedKafka, settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    names = [await topics.create(f"{topic}.{name}") for name in "abcd"]
    async with Relay(settings).leading() as sink:
        events = [event(name, 100, number=at) for at, name in enumerate(names)]
        await (await sink.publish(batch(events)))
    (log,) = local_kafka.folder.glob(f"data/{names[0]}-0/*.log")
    with log.open("r+b") as file:
        file.seek(8)  # the length of the first record batch
        file.write(bytes(4))

    async with Relay(settings).leading() as sink:
        again = [event(name, 200, number=at) for at, name in enumerate(names)]
        await sink.publish(batch(again))
        for name in names[1:]:
            assert values(await topics.read(name, 2, 15)) == [b"100", b"200"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[KafkaCluster]:
    with KafkaCluster(KAFKA_VERSION) as running:
        yield running


async def test_transaction_coordinator_can_move_to_another_broker(
    cluster: KafkaCluster, topic: str
) -> None:
    """It does so in every rolling restart."""
    settings = options(cluster.bootstrap_servers, state_topic=f"{topic}.positions")
    await KafkaSink(settings).positions.make()
    async with Topics(cluster.bootstrap_servers, topic, replicas=3) as topics:
        first, second = [await topics.create(f"{topic}.{name}") for name in "ab"]
        async with Relay(settings).leading() as sink:
            await (await sink.publish(batch(event(first, 100))))
            (before,) = await topics.leaders(COORDINATOR)
            others = {1, 2, 3} - {before}
            await topics.prefer(COORDINATOR, [*others, before])

            async def moved() -> bool:
                return (await topics.leaders(COORDINATOR))[0] in others

            await eventually(moved, what="another broker is the coordinator")
            async with asyncio.timeout(30):
                await (await sink.publish(batch(event(second, 200))))


async def test_under_replicated_topic_delays_no_other_topic_or_start(
    cluster: KafkaCluster, topic: str
) -> None:
    """Kafka completes a transaction only when every partition has its marker."""
    settings = options(
        cluster.bootstrap_servers,
        state_topic=f"{topic}.positions",
        delivery_timeout_s=5.0,
    )
    await KafkaSink(settings).positions.make()
    async with Topics(cluster.bootstrap_servers, topic, replicas=3) as topics:
        short = await topics.create(
            f"{topic}.short", configs={"min.insync.replicas": "3"}
        )
        names = [await topics.create(f"{topic}.{name}") for name in "ab"]
        late = event(short, 200)
        async with Relay(settings).leading() as sink:
            await (await sink.publish(batch(event(short, 100), event(names[0], 101))))
            cluster.brokers[3].kill()
            with pytest.raises(SinkUncertain):
                await (await sink.publish(batch(late)))

        for name in names:
            async with Relay(settings).leading() as sink:
                held = await sink.publish(batch(late))
                async with asyncio.timeout(10):
                    await (await sink.publish(batch(event(name, 300))))
                (trouble,) = sink.troubles
                assert "too few in-sync replicas" in trouble
                if name == names[-1]:
                    await asyncio.to_thread(cluster.brokers[3].start)
                    async with asyncio.timeout(60):
                        await held
        assert values(await topics.read_to_end(short)) == [b"100", b"200"]


async def test_unfenced_topic_waits_while_others_flow(
    kafka_proxy: Proxy, settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """The coordinator stops responding just when a topic is first used."""
    first = await topics.create(f"{topic}.first")
    second = await topics.create(f"{topic}.second")
    through = settings.model_copy(update={"bootstrap_servers": kafka_proxy.address})

    async with Relay(through).leading() as sink:
        await (await sink.publish(batch(event(first, 100))))
        _cut_coordinator(sink)
        held = await sink.publish(batch(event(second, 200)))
        (trouble,) = sink.troubles
        assert f"topic '{second}' is not fenced yet" in trouble
        await (await sink.publish(batch(event(first, 300))))
        sink._session.sender.once._fence._client = sink._session.sender.producer  # type: ignore[union-attr]
        async with asyncio.timeout(20):
            await held

    assert values(await topics.read_to_end(first)) == [b"100", b"300"]
    assert values(await topics.read_to_end(second)) == [b"200"]


async def test_open_transaction_is_ended_promptly(
    settings: KafkaSettings,
    topics: Topics,
    topic: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The broker would abort it after a minute, and so fence this very producer."""
    monkeypatch.setattr(
        "cdc.sinks.kafka.exactly_once.takeover._OPEN_TRANSACTION_RETRY_S", 1.0
    )
    await topics.create(topic)
    gone = await topics.create(f"{topic}.gone")

    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(event(topic, 100))))
        end = await sink._session.sender.producer.high_watermark(topic, 0)
        _cut_coordinator(sink)
        await sink.publish(batch(event(gone, 200)))
        await topics._admin.delete_topics([gone])
        sink._session.sender.once._fence._client = sink._session.sender.producer  # type: ignore[union-attr]

        async def grown() -> bool:
            return await sink._session.sender.producer.high_watermark(topic, 0) > end

        await eventually(grown, what="another transaction has ended")


def _cut_coordinator(sink: KafkaSink) -> None:
    """Point the fence at a coordinator that never responds."""

    class Silent:
        async def send(self, *_args: object, **_options: object) -> None:
            await asyncio.Event().wait()

    class Client:
        connections = Silent()

    assert sink._session.sender.once is not None
    sink._session.sender.once._fence._client = Client()  # type: ignore[assignment]


async def test_deleted_topic_does_not_block_producer_renewal(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    kept = await topics.create(f"{topic}.kept", configs={"retention.ms": "2000"})
    gone = await topics.create(f"{topic}.gone")

    async with Relay(settings).leading() as sink:
        await (await sink.publish(batch(event(kept, 100), event(gone, 101))))
        await topics._admin.delete_topics([gone])
        await eventually(lambda: _is_unknown(sink, gone), what="the deletion is known")
        end = await sink._session.sender.producer.high_watermark(kept, 0)

        async def grown() -> bool:
            return await sink._session.sender.producer.high_watermark(kept, 0) > end + 1

        await eventually(grown, what="two more markers are written")


async def _is_unknown(sink: KafkaSink, topic: str) -> bool:
    client = sink._session.sender.producer.connections
    await client.force_metadata_update()
    return not client.cluster.partitions_for_topic(topic)


async def test_producer_is_renewed_before_the_broker_expires_it(
    settings: KafkaSettings, topics: Topics, topic: str
) -> None:
    """Markers are written periodically, and the sequence numbers continue."""
    await topics.create(topic, configs={"retention.ms": "2000"})

    async with Relay(settings).leading() as sink:
        for lsn in (100, 200):
            await (await sink.publish(batch(event(topic, lsn))))
        end = await sink._session.sender.producer.high_watermark(topic, 0)

        async def grown() -> bool:
            return (
                await sink._session.sender.producer.high_watermark(topic, 0) > end + 1
            )

        await eventually(grown, what="two more markers are written")
        await (await sink.publish(batch(event(topic, 300))))
        assert (
            sink._session.sender.producer._next_sequence[TopicPartition(topic, 0)] == 3
        )
