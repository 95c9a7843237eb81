"""An update hides when a row was inserted, and so whether its record has expired."""

import asyncio
import re

import pytest
from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.admin import RecordsToDelete

from tests.integration.audit.stage import (
    FINDINGS,
    NOT_FOUND,
    ask,
    counted,
    insert,
    listed,
)
from tests.integration.audit.test_kafka import KafkaRelay

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.slow]

DAY_MS = 86_400_000
UPDATE = "UPDATE outbox SET type = type"
NO_TXID = "ALTER TABLE outbox DROP txid, DROP seq"
PRUNE_OTHERS = (
    "DELETE FROM outbox WHERE ctid <> (SELECT ctid FROM outbox"
    " ORDER BY xmin::text::int8 LIMIT 1)"
)
TRIMMED = {"retention.bytes": "1000000", "retention.ms": "-1"}


@pytest.fixture
async def shop(private_postgres, source_of, kafka, topic, topics):
    """A relay with commit timestamps, whose table has ``txid`` but no time column."""
    settings = {"track_commit_timestamp": "on"}
    server = await asyncio.to_thread(private_postgres, "18", settings=settings)
    source = await source_of(server=server)
    relay = KafkaRelay(source=source, servers=kafka.bootstrap_servers, prefix=topic)
    await topics.create(f"{topic}.order")
    await relay.succeeds("init", "--yes")
    await source.execute("ALTER TABLE outbox DROP created_at")
    return relay


async def publish(shop, count, *changes):
    """Publish events of one key, each in a transaction; then change the table."""
    async with shop.process() as relay:
        await relay.streaming()
        ids = [(await insert(shop.source, 1))[0] for _ in range(count)]
        await shop.caught_up()
        for change in changes:
            await shop.source.execute(change)
            await shop.source.execute("SELECT pg_stat_force_next_flush()")
        await shop.caught_up()
    return ids


async def aged(shop, topics, kept, configs=TRIMMED):
    """Return the settings for a day-old copy of the topic that has lost its start.

    ``kept`` has the indexes of the events that the copy still holds.
    """
    records = await topics.read_to_end(f"{shop.prefix}.order")
    name = await topics.create(f"{shop.prefix}.aged", configs=configs)
    async with AIOKafkaProducer(bootstrap_servers=shop.servers) as producer:
        for one in (records[at] for at in (0, *kept)):
            await producer.send_and_wait(
                name,
                one.value,
                one.key,
                headers=list(one.headers),
                timestamp_ms=one.timestamp - DAY_MS,
            )
    await topics._admin.delete_records({TopicPartition(name, 0): RecordsToDelete(1)})
    return {"CDC_OUTBOX__TOPIC": name}


def assert_inconclusive(report, **counts):
    assert (counted(report), report["result"]) == (counts, "incomplete")
    assert report["replay"] == []
    assert report["blind_spots"]
    reason = report["blind_spots"][-1]["reason"]
    assert reason.startswith("1 row without a record may be lost")


@pytest.mark.parametrize(
    "changes",
    [
        [NO_TXID, UPDATE],
        [NO_TXID, "ALTER TABLE outbox ALTER type TYPE text USING type || ''"],
        ["UPDATE outbox SET txid = '0'"],
        ["UPDATE outbox SET txid = (pg_current_xact_id()::text::int8 + 1)::text::xid8"],
        # Committed by initdb, before the server kept commit timestamps.
        ["UPDATE outbox SET txid = '3'", "SELECT pg_stat_reset()"],
        [NO_TXID, UPDATE, "ALTER TABLE outbox ADD created_at timestamptz"],
        [NO_TXID, UPDATE, "ALTER TABLE outbox ADD created_at timestamp DEFAULT now()"],
    ],
    ids=[
        "no txid",
        "rewrite",
        "reset txid",
        "another cluster's txid",
        "txid without a commit timestamp",
        "empty time column",
        "time column filled by its default",
    ],
)
async def test_updated_row_whose_record_may_have_expired_is_inconclusive(
    shop, topics, changes
):
    expired, _ = await publish(shop, 2, PRUNE_OTHERS, *changes)
    settings = await aged(shop, topics, kept=[1])

    assert_inconclusive(await ask(shop, "audit", **settings), expired=1)
    (event,) = (await ask(shop, "trace", expired, code=NOT_FOUND, **settings))["events"]
    assert "retention" in event["reason"]
    assert "updated" in event["reason"]


async def test_incremental_audit_stays_inconclusive_until_since_skips_the_doubtful_row(
    shop, topics, tmp_path
):
    await publish(shop, 2, PRUNE_OTHERS, NO_TXID, UPDATE)
    settings = await aged(shop, topics, kept=[1])
    audit = ("audit", "--state", str(tmp_path / "state"))

    for _ in range(2):
        assert_inconclusive(await ask(shop, *audit, **settings), expired=1)

    now = await shop.source.value("SELECT to_json(now()) #>> '{}'")
    await ask(shop, *audit, "--since", now, **settings)
    assert (await ask(shop, *audit, **settings))["blind_spots"] == []


async def test_audit_infers_an_update_from_another_row_after_a_statistics_reset(
    shop, topics
):
    """That row's record is much older than the row's last write."""
    await publish(shop, 2, NO_TXID, UPDATE, "SELECT pg_stat_reset()")

    report = await ask(shop, "audit", **await aged(shop, topics, kept=[1]))

    assert_inconclusive(report, expired=1, verified=1)


async def test_audit_is_inconclusive_if_an_updated_row_may_have_been_compacted(
    shop, topics
):
    """It cannot tell whether the key's remaining record is older or newer."""
    await publish(shop, 2, NO_TXID, UPDATE)
    compacted = {"cleanup.policy": "compact,delete", "retention.ms": "-1"}

    report = await ask(shop, "audit", **await aged(shop, topics, [0], compacted))

    assert_inconclusive(report, compacted=1, verified=1)


async def test_updated_row_is_verified_by_a_record_from_long_before_the_update(
    shop, topics
):
    await publish(shop, 2, NO_TXID, UPDATE)

    report = await ask(shop, "audit", **await aged(shop, topics, kept=[0, 1]))

    assert (report["result"], report["blind_spots"]) == ("clean", [])


@pytest.mark.parametrize(
    ("changes", "configs"),
    [
        ([NO_TXID], TRIMMED),
        ([UPDATE], TRIMMED),
        ([NO_TXID, UPDATE], {"retention.ms": "-1"}),
    ],
    ids=["no update", "own txid", "no retention"],
)
async def test_absent_event_is_reported_missing_unless_it_may_be_updated_and_expired(
    shop, topics, changes, configs
):
    lost, _ = await publish(shop, 2, PRUNE_OTHERS, *changes)
    settings = await aged(shop, topics, [1], configs)

    report = await ask(shop, "audit", code=FINDINGS, **settings)

    assert listed(report["findings"]) == {("missing", lost)}
    assert report["blind_spots"] == []


async def test_printed_alter_table_makes_the_audit_conclusive_for_new_rows_only(
    shop, topics
):
    await publish(shop, 2, NO_TXID, UPDATE)
    settings = await aged(shop, topics, kept=[1])
    (blind_spot,) = (await ask(shop, "audit", **settings))["blind_spots"]

    (statement,) = re.findall("`(ALTER .*?)`", blind_spot["remedy"])
    await shop.source.execute(statement)
    (lost,) = await publish(shop, 1, UPDATE)

    report = await ask(shop, "audit", code=FINDINGS, **settings)
    assert counted(report) == {"missing": 1, "expired": 1, "verified": 1}
    assert listed(report["findings"]) == {("missing", lost)}
    assert report["blind_spots"] == [blind_spot]
