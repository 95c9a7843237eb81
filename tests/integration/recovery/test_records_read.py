"""While delivery is stopped, ``cdc recover`` reads the sink once, from the gap on."""

import time
import uuid
from collections import Counter

import pytest
from aiokafka import AIOKafkaProducer
from redis import Redis

from cdc.local import LocalRedis
from tests.integration.recovery.test_changed_publication import RETENTION
from tests.integration.recovery.test_recover import POLLING, recover
from tests.relays.harness import Relay
from tests.relays.to_file import FileRelay
from tests.servers.kafka_gateway import FETCH, Gateway
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

OLD, RECENT = b"from-yesterday", b"since-the-gap"
RECORDS = 50
DENIED, REJECTED = 3, 5
DAY_S = 86_400
PUBLISH = "ALTER PUBLICATION walferry SET (publish = '{}')"


class CountingGateway(Gateway):
    """Counts the test's own records in the responses to fetches."""

    def __init__(self, broker):
        super().__init__(broker)
        self.fetched = Counter()

    async def respond(self, request):
        response = await request.forward()
        if request.api == FETCH:
            self.fetched.update({one: response.count(one) for one in (OLD, RECENT)})
        return response


async def produce(kafka, topic, value, ids=(), *, age_s=0):
    """Write records with these ids, and random ones up to ``RECORDS``."""
    others = [str(uuid.uuid4()) for _ in range(RECORDS - len(ids))]
    at_ms = int((time.time() - age_s) * 1000)
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap_servers) as producer:
        for event_id in *ids, *others:
            headers = [("id", event_id.encode())]
            await producer.send(topic, value, headers=headers, timestamp_ms=at_ms)


@pytest.mark.parametrize(
    ("incident", "delivery"),
    [
        ("lost_slot", "at_least_once"),
        ("kept_slot", "at_least_once"),
        ("polling", "at_least_once"),
        ("lost_slot", "exactly_once"),
    ],
)
async def test_each_record_since_the_gap_is_read_once(
    source_of, kafka, topics, topic, incident, delivery
):
    source = await source_of("18")
    await topics.create(topic, partitions=1)
    await produce(kafka, topic, OLD, age_s=DAY_S)
    async with CountingGateway(kafka.bootstrap_servers) as gateway:
        settings = {"polling": POLLING, "kept_slot": RETENTION}.get(incident, {}) | {
            "CDC_NAME": topic,
            "CDC_KAFKA__BOOTSTRAP_SERVERS": gateway.address,
            "CDC_KAFKA__DELIVERY": delivery,
            "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
            "CDC_OUTBOX__TOPIC": "{aggregatetype}",
        }
        relay = Relay(source=source, overrides=settings)
        await relay.succeeds("init", "--yes")
        async with relay.process() as process:
            await process.streaming()
            await source.insert_event(topic)
            await topics.read(topic, RECORDS + 1)
            assert await process.stop() == 0
        await source.execute("DELETE FROM outbox")
        if incident == "lost_slot":
            await source.drop_slot()
        elif incident == "kept_slot":
            await source.execute(PUBLISH.format(""))
        present, missed = [await source.insert_event(topic) for _ in range(2)]
        if incident == "kept_slot":
            await source.execute(PUBLISH.format("insert"))
        elif incident == "polling":
            await source.execute("TRUNCATE walferry_poll")
        await produce(kafka, topic, RECENT, [present])
        exact = await recover(relay, "--dry-run")
        gateway.fetched.clear()

        done = await recover(relay, "--yes")

    # Like every start, exactly-once delivery also reads up to its fencing marker.
    passes = 2 if delivery == "exactly_once" else 1
    assert gateway.fetched == {OLD: 0, RECENT: passes * RECORDS}
    assert (exact["events"], exact["present"]) == (1, 1)
    assert (done["events"], done["present"], done["published"]) == (2, 1, 1)
    records = await topics.read_to_end(topic)
    ids = [dict(record.headers)["id"].decode() for record in records]
    assert (ids.count(present), ids.count(missed)) == (1, 1)


async def test_invalid_row_still_stops_it_before_any_change(source_of, tmp_path):
    relay = FileRelay(source=await source_of("18"), path=tmp_path / "events")
    await relay.succeeds("init", "--yes")
    await relay.run_once(1)
    await relay.source.drop_slot()
    await relay.source.insert_event("not a topic")
    before = relay.position()

    await relay.output("recover", "--yes", code=REJECTED)

    assert (relay.position(), await relay.source.slot_row()) == (before, None)


async def test_unreadable_sink_stops_it_before_the_slot_is_replaced(source_of):
    source = await source_of("18")
    with LocalRedis() as broker, Redis.from_url(broker.url) as client:
        settings = {"CDC_SINK": "redis", "CDC_REDIS__URL": broker.url}
        relay = Relay(source=source, overrides=settings)
        await relay.succeeds("init", "--yes")
        async with relay.process() as process:
            await process.streaming()
            await source.insert_event("order")
            await eventually(lambda: client.exists("outbox.event.order"))
            assert await process.stop() == 0
        await source.execute(PUBLISH.format(""))
        await source.insert_event("order")
        await source.execute(PUBLISH.format("insert"))
        client.execute_command("ACL SETUSER default -xrange")
        before = await relay.slot_at()

        said = await relay.output("recover", "--yes", code=DENIED)

    assert "xrange" in said
    assert await relay.slot_at() == before
