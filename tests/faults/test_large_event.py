"""One large event adds at most three times its size to the relay's memory.

The policy ``stop`` is the first half of ``skip``: a session that ends at the event.
"""

import asyncio
from itertools import product

import pytest

from tests.faults.test_memory import peak_bytes
from tests.relays.harness import Relay
from tests.servers.rabbitmq import Queues

pytestmark = [pytest.mark.faults, pytest.mark.postgres]

SLACK_BYTES = 8 << 20
LIMIT = str(100_000_000)
PUBLISHED = "walferry_events_published_total"

# Has quotes to escape, and a character that takes four bytes in a Python string. It is
# below 32 MiB, where malloc would by default keep freed copies.
JSON = """('[' || repeat('{"name":"Zoë 😀 and more words than that"},', 600000) || '1]')::json"""  # noqa: E501
BYTEA = "convert_to(repeat('ÿx', 10000000), 'LATIN1')"
INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
VALUES ('order', 'a', 't', '1'), (%s, 'large', 't', {}), ('order', 'b', 't', '1')"""
ESCAPED_SIZE = """
SELECT octet_length(to_json(payload::text)::text) FROM outbox
 WHERE aggregateid = 'large'"""

SOURCES = ["pgoutput", "wal2json", "polling"]
OUTCOMES = ["deliver", "skip", "park"]


def cases(*quick):
    """Return all combinations; only these are not marked as slow."""
    return [
        pytest.param(*case, marks=() if case in quick else pytest.mark.slow)
        for case in product(SOURCES, OUTCOMES)
    ]


@pytest.fixture
def check(source_of, plugin, outcome):
    async def run(settings, *, aggregate_type="order", payload=JSON):
        source = await source_of("15", plugin.replace("polling", "pgoutput"))
        shop = Relay(source=source, overrides=settings)
        shop.overrides |= {
            "CDC_SOURCE": "polling" if plugin == "polling" else "slot",
            "CDC_ON_REFUSED": outcome.replace("deliver", "stop"),
        }
        await shop.succeeds("init")
        column = "bytea" if payload is BYTEA else "json"
        await source.execute(
            f"ALTER TABLE outbox ALTER payload TYPE {column} USING NULL"
        )

        async with shop.process() as relay:
            await relay.streaming()
            await source.insert_event()
            await relay.shows(PUBLISHED, 1)
            before = peak_bytes(relay.pid)
            await source.execute(INSERT.format(payload), aggregate_type)
            limit = before + 3 * await source.value(ESCAPED_SIZE) + SLACK_BYTES
            if outcome == "deliver":
                await relay.shows(PUBLISHED, 4)
            else:
                done = "event_parked" if outcome == "park" else "event_skipped"
                await relay.logged(60.0, event=done)
            assert peak_bytes(relay.pid) < limit
            assert await relay.stop() == 0

        if outcome == "park":
            async with shop.process() as relay:
                await relay.streaming()
                await relay.shows("walferry_parked_events", 1)
                assert peak_bytes(relay.pid) < limit
                assert await relay.stop() == 0

    return run


@pytest.mark.parametrize(
    ("plugin", "outcome"), cases(("pgoutput", "deliver"), ("wal2json", "park"))
)
async def test_memory_is_bounded_for_a_large_event_sent_to_json_lines(
    check, outcome, tmp_path
):
    """A file has no size limit, so an invalid topic causes the rejection."""
    settings = {"CDC_SINK": "jsonl", "CDC_JSONL__PATH": str(tmp_path / "events")}
    await check(settings, aggregate_type="order" if outcome == "deliver" else "no good")


@pytest.mark.parametrize("outcome", ["deliver"])
@pytest.mark.parametrize("plugin", ["pgoutput", "wal2json"])
async def test_memory_is_bounded_for_a_large_bytea_event_on_a_new_topic(
    check, tmp_path
):
    """Such a row is decoded in Python, as hex and then as bytes."""
    settings = {"CDC_SINK": "jsonl", "CDC_JSONL__PATH": str(tmp_path / "events")}
    await check(settings, aggregate_type="other", payload=BYTEA)


@pytest.mark.kafka
@pytest.mark.parametrize(("plugin", "outcome"), cases(("wal2json", "skip")))
async def test_memory_is_bounded_for_a_large_event_sent_to_kafka(
    check, outcome, kafka, topics, topic
):
    await topics.create(topic, configs={"max.message.bytes": LIMIT})
    settings = {
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_KAFKA__PARKED_TOPIC": f"{topic}-parked",
        "CDC_OUTBOX__TOPIC": topic,
    }
    if outcome == "deliver":
        settings["CDC_KAFKA__MAX_REQUEST_BYTES"] = LIMIT
    await check(settings)


@pytest.mark.rabbitmq
@pytest.mark.parametrize(
    ("plugin", "outcome"), cases(("pgoutput", "deliver"), ("polling", "park"))
)
async def test_memory_is_bounded_for_a_large_event_sent_to_rabbitmq(
    check, outcome, private_rabbitmq, topic
):
    # RabbitMQ 4 accepts only 16 MiB by default.
    broker = await asyncio.to_thread(private_rabbitmq, {"max_message_size": LIMIT})
    settings = {
        "CDC_SINK": "rabbitmq",
        "CDC_RABBITMQ__URL": broker.url,
        "CDC_RABBITMQ__EXCHANGE": topic,
    }
    if outcome == "deliver":
        settings["CDC_RABBITMQ__MAX_MESSAGE_BYTES"] = LIMIT
    async with Queues(broker.url, topic) as queues:
        await queues.create_exchange()
        await queues.create(topic, arguments={})
        await check(settings)
