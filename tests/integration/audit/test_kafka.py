"""Audit and trace against Kafka, alongside a running relay."""

import asyncio
from dataclasses import dataclass

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import RecordsToDelete
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType

from cdc.audit.absence import CLOCK_MARGIN_MS
from cdc.relay.leadership import stored_position
from cdc.sinks.kafka.settings import KafkaSettings
from cdc.sinks.kafka.stores.positions import KafkaPositions
from tests.integration.audit.stage import (
    FINDINGS,
    NOT_FOUND,
    ask,
    counted,
    insert,
    listed,
    passed,
    run_as_printed,
)
from tests.relays.harness import Relay
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]


@dataclass(kw_only=True)
class KafkaRelay(Relay):
    servers: str
    prefix: str

    @property
    def state_topic(self):
        return f"{self.prefix}-positions"

    def sink_settings(self):
        return {
            "CDC_NAME": self.prefix,
            "CDC_KAFKA__BOOTSTRAP_SERVERS": self.servers,
            "CDC_KAFKA__STATE_TOPIC": self.state_topic,
            "CDC_OUTBOX__TOPIC": self.prefix + ".{aggregatetype}",
            "CDC_STATUS_INTERVAL_S": "0.2",
        }

    async def caught_up(self):
        settings = KafkaSettings(
            bootstrap_servers=self.servers, state_topic=self.state_topic
        )
        async with KafkaPositions(settings) as store:
            await passed(self.source, lambda: stored_position(store, self.prefix))


@pytest.fixture
async def stopped(source_of, kafka, topic, topics):
    source = await source_of("18", "pgoutput")
    shop = KafkaRelay(source=source, servers=kafka.bootstrap_servers, prefix=topic)
    await topics.create(f"{topic}.order")
    await run_as_printed(shop, "cdc init --yes")
    return shop


@pytest.fixture
async def shop(stopped):
    async with stopped.process() as relay:
        await relay.streaming()
        yield stopped


async def test_each_injected_fault_is_found_despite_another_producers_open_transaction(
    shop, topic, topics
):
    ids = await insert(shop.source, 6)
    await shop.caught_up()
    assert (await ask(shop, "audit"))["result"] == "clean"
    assert (await ask(shop, "status"))["delivery"] == "exactly_once"
    records = await topics.read_to_end(f"{topic}.order")
    records[2].value = b"{}"
    # A faulty mirror of the topic.
    name = await topics.create(f"{topic}.mirror")
    mirror = {"CDC_OUTBOX__TOPIC": name}
    async with (
        AIOKafkaProducer(bootstrap_servers=shop.servers) as producer,
        AIOKafkaProducer(
            bootstrap_servers=shop.servers, transactional_id=name
        ) as other,
        other.transaction(),
    ):
        await other.send_and_wait(name, b"foreign", headers=[("id", ids[0].encode())])
        for one in (records[at] for at in (1, 1, 2, 4, 3, 5)):
            await producer.send_and_wait(
                name, one.value, one.key, headers=list(one.headers)
            )

        report = await ask(shop, "audit", code=FINDINGS, **mirror)

    kinds = "missing", "duplicated", "different", "out_of_order"
    assert listed(report["findings"]) == set(zip(kinds, ids, strict=False))
    await run_as_printed(shop, *report["replay"], **mirror)
    assert (await ask(shop, "audit", code=FINDINGS, **mirror))["violations"] == 3


async def test_retention_and_compaction_explain_absence_but_a_deleted_topic_does_not(
    shop, topic, topics
):
    name = f"{topic}.order"
    await insert(shop.source, 5)
    await shop.caught_up()
    kept = (await topics.read_to_end(name))[2].offset
    await topics._admin.delete_records({TopicPartition(name, 0): RecordsToDelete(kept)})
    empty = await topics.create(f"{topic}.c", configs={"cleanup.policy": "compact"})

    # Neither a week's retention nor compaction can have removed these records.
    report = await ask(shop, "audit", code=FINDINGS)
    assert counted(report) == {"missing": 2, "verified": 3}
    report = await ask(shop, "audit", code=FINDINGS, CDC_OUTBOX__TOPIC=empty)
    assert counted(report) == {"missing": 5}
    async with AIOKafkaProducer(bootstrap_servers=shop.servers) as producer:
        await producer.send_and_wait(empty, b"later", b"k0")
    report = await ask(shop, "audit", CDC_OUTBOX__TOPIC=empty)
    assert (counted(report), len(report["blind_spots"])) == ({"compacted": 5}, 1)
    by_size = {"retention.bytes": "1000000000"}
    await topics._admin.alter_configs(
        [ConfigResource(ConfigResourceType.TOPIC, name, by_size)]
    )

    async def is_expired():
        return counted(await ask(shop, "audit")) == {"expired": 2, "verified": 3}

    await eventually(is_expired)
    gone = await ask(shop, "audit", code=FINDINGS, CDC_OUTBOX__TOPIC=f"{topic}.gone")
    assert counted(gone) == {"missing": 5}


@pytest.fixture
async def undated(private_postgres, source_of, kafka, topic):
    """A relay whose rows have no time other than their commit timestamp."""
    settings = {"track_commit_timestamp": "on"}
    server = await asyncio.to_thread(private_postgres, "18", settings=settings)
    source = await source_of(server=server)
    shop = KafkaRelay(source=source, servers=kafka.bootstrap_servers, prefix=topic)
    await shop.succeeds("init", "--yes")
    await source.execute("ALTER TABLE outbox DROP created_at")
    return shop


async def publish_then_update(shop, topics, count, *, removed, change="SELECT"):
    """Publish events of one key, remove the first records, and update all rows."""
    name = f"{shop.prefix}.order"
    async with shop.process() as relay:
        await relay.streaming()
        ids = [(await insert(shop.source, 1))[0] for _ in range(count)]
        records = await topics.read(name, count)
        await shop.source.execute(f"UPDATE outbox SET type = type; {change}")
        await shop.source.execute("SELECT pg_stat_force_next_flush()")
        await shop.caught_up()
    end = RecordsToDelete(records[removed - 1].offset + 1)
    await topics._admin.delete_records({TopicPartition(name, 0): end})
    return ids, records


@pytest.mark.parametrize(
    "change",
    [
        "SELECT",
        "ALTER TABLE outbox DROP txid, DROP seq",
        "UPDATE outbox SET txid = '0'",
        "UPDATE outbox SET txid = '1000000000'",
    ],
    ids=["own txid", "no txid", "reset txid", "another cluster's txid"],
)
@pytest.mark.slow
async def test_updated_row_is_not_taken_for_the_newest_event_of_a_compacted_key(
    undated, topic, topics, change
):
    await topics.create(f"{topic}.order", configs={"cleanup.policy": "compact,delete"})
    ids, _ = await publish_then_update(undated, topics, 3, removed=2, change=change)

    assert counted(await ask(undated, "audit")) == {"compacted": 2, "verified": 1}
    (event,) = (await ask(undated, "trace", ids[0], code=NOT_FOUND))["events"]
    assert "compact" in event["reason"]


async def test_audit_reports_a_lost_event_as_missing_if_it_is_its_keys_newest(
    undated, topic, topics
):
    """Compaction cannot explain the loss, even though the row was updated later."""
    await topics.create(f"{topic}.order", configs={"cleanup.policy": "compact"})
    await topics.create(f"{topic}.other")
    async with undated.process() as relay:
        await relay.streaming()
        await insert(undated.source, 1)
        await topics.read(f"{topic}.order", 1)
        (lost,) = await insert(undated.source, 1, kind="other")
        await undated.source.execute("UPDATE outbox SET aggregatetype = 'order'")
        await undated.source.execute("SELECT pg_stat_force_next_flush()")
        await undated.caught_up()

    report = await ask(undated, "audit", code=FINDINGS)

    assert listed(report["findings"]) == {("missing", lost)}


@pytest.mark.slow
async def test_audit_judges_expiry_by_a_rows_insert_time_and_not_by_its_update(
    undated, topic, topics
):
    name = await topics.create(f"{topic}.order", configs={"retention.bytes": "1000000"})
    _, (record,) = await publish_then_update(undated, topics, count=1, removed=1)
    # The oldest remaining record, as old as the allowance for clock skew permits.
    oldest_ms = record.timestamp - CLOCK_MARGIN_MS
    async with AIOKafkaProducer(bootstrap_servers=undated.servers) as producer:
        await producer.send_and_wait(
            name, b"later", timestamp_ms=oldest_ms, headers=[("cdc.replay", b"run")]
        )

    assert counted(await ask(undated, "audit")) == {"expired": 1}


async def test_trace_finds_an_event_deep_in_a_backlog_with_or_without_a_time(
    stopped, topic, topics
):
    ids = [(await insert(stopped.source, 500))[0] for _ in range(20)]
    async with stopped.process():
        records = await topics.read(f"{topic}.order", 10_000)

    for column in ("created_at", "absent"):
        command = "trace", ids[15], "--max-records", "2000"
        (event,) = (await ask(stopped, *command, CDC_RETENTION__AGE_COLUMN=column))[
            "events"
        ]
        assert [one["offset"] for one in event["records"]] == [records[7500].offset]


async def test_trace_reads_a_bounded_range_and_names_consumer_groups(
    shop, topic, topics
):
    name = f"{topic}.order"
    await insert(shop.source, 3000)
    await shop.caught_up()
    (wanted,) = await insert(shop.source, 1)
    await insert(shop.source, 3000)
    offset = (await topics.read(name, 6001))[3000].offset
    await topics.grow(name, 7)
    for group, committed in (("ahead", offset + 1), ("behind", offset)):
        async with AIOKafkaConsumer(
            bootstrap_servers=shop.servers, group_id=group, enable_auto_commit=False
        ) as consumer:
            consumer.assign([TopicPartition(name, 0)])
            await consumer.commit({TopicPartition(name, 0): committed})

    trace = await ask(shop, "trace", wanted)

    (record,) = trace["events"][0]["records"]
    assert (record["topic"], record["partition"], record["offset"]) == (name, 0, offset)
    assert record["groups"] == {"ahead": True, "behind": False}
    assert sum(one["records"] for one in trace["searched"]["partitions"]) < 1100


async def test_printed_remedy_restores_a_recreated_topic(stopped, topic, topics):
    async with stopped.process() as relay:
        await relay.streaming()
        ids = await insert(stopped.source, 3)
        await stopped.caught_up()
        await relay.stop()
    await topics.create_again(f"{topic}.order")

    async with stopped.process() as relay:
        line = await relay.logged(event="topic_lost")
        assert "cdc audit" in line["remedy"]
        report = await ask(stopped, "audit", code=FINDINGS)
        await run_as_printed(stopped, *report["replay"])

    records = await topics.read_to_end(f"{topic}.order")
    assert sorted(dict(one.headers)["id"].decode() for one in records) == sorted(ids)
