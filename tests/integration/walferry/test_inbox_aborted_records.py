"""The examples for aiokafka read a topic that transactional producers write to."""

import pytest
from aiokafka import AIOKafkaProducer, TopicPartition

from tests.servers.kafka import Topics
from tests.servers.kafka_log import TopicLog
from tests.services.example_consumers import EXAMPLES, Example
from tests.services.kafka_consumers import EFFECTS, TABLES, running, send, subscribed
from tests.waiting import eventually
from walferry import Inbox

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]
BILLED = "SELECT array_agg(order_id) FROM invoice"
COMPACTED_AT_ONCE = {
    "cleanup.policy": "compact",
    "segment.ms": "200",
    "min.cleanable.dirty.ratio": "0",
    "delete.retention.ms": "100",
}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[] if name == "with_aiokafka" else pytest.mark.slow)
        for name, text in EXAMPLES.items()
        if "aiokafka" in text or "faststream.kafka" in text
    ],
)
async def test_example_skips_an_aborted_record(
    database, kafka, topics, topic, tmp_path, name
):
    servers = kafka.bootstrap_servers
    await database.execute(Inbox.create_table())
    await database.execute("CREATE TABLE invoice (order_id text, total int)")
    await topics.create(topic)
    async with AIOKafkaProducer(
        bootstrap_servers=servers, transactional_id=topic
    ) as producer:
        for event_id, end in [
            ("a1", producer.abort_transaction),
            ("a2", producer.commit_transaction),
        ]:
            await producer.begin_transaction()
            order = b'{"id": "%b", "total": 1}' % event_id.encode()
            await (await send(producer, topic, event_id, order, kind="OrderPlaced"))
            await end()

    async with Example(name, topic, tmp_path, database, KAFKA=servers).running():
        assert await eventually(lambda: database.value(BILLED), 120) == ["a2"]


@pytest.mark.slow
async def test_run_passes_a_marker_that_compaction_has_emptied(
    database, private_kafka, topic
):
    """Kafka keeps the header of a producer's last batch, even if that is a marker."""
    servers = private_kafka(
        properties={"log.cleaner.backoff.ms": "200"}
    ).bootstrap_servers
    await database.execute(TABLES)
    async with (
        Topics(servers, topic) as topics,
        AIOKafkaProducer(bootstrap_servers=servers, transactional_id=topic) as marking,
        AIOKafkaProducer(bootstrap_servers=servers) as producer,
        TopicLog(servers, topic) as log,
    ):
        await topics.create(topic, configs=COMPACTED_AT_ONCE)
        async with marking.transaction():  # without a record, like the relay's
            marking._txn_manager.maybe_add_partition_to_txn(TopicPartition(topic, 0))
        await eventually(log.read)

        async def has_lost_the_marker():
            await (await send(producer, topic, "a1", kind="Viewed"))
            log.begin_again()
            return all(record.key for record in await log.read())

        await eventually(has_lost_the_marker, 90)
        await (await send(producer, topic, "b1"))

        consumer = subscribed(
            "aiokafka", servers, topic, isolation_level="read_committed"
        )
        async with running(Inbox("billing"), consumer, database.dsn):
            assert await eventually(lambda: database.value(EFFECTS), 60) == ["b1"]
