"""``cdc audit --shadow`` beside a poller that publishes with librdkafka."""

import json

import pytest
from confluent_kafka import Producer

from tests.relays.process import RelayProcess, cdc, environment
from tests.servers.postgres import OUTBOX
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

ROWS = """
SELECT id::text, aggregateid AS key, type, payload::text AS value FROM outbox
 ORDER BY aggregateid::int
"""


class Poller:
    def __init__(self, source, kafka, topic):
        self.source, self.topic = source, topic
        self._producer = Producer({"bootstrap.servers": kafka.bootstrap_servers})
        self.settings = environment(
            source,
            CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
            CDC_KAFKA__STATE_TOPIC=f"{topic}.positions",
            CDC_KAFKA__PARTITIONER="crc32",
            CDC_OUTBOX__TOPIC=topic,
        )

    async def write(self, count):
        for key in range(count):
            await self.source.insert_event(key=str(key), payload={"n": key})
        return await self.source.fetch(ROWS)

    def publish(self, row, **changes):
        headers = {"id": row["id"], "type": row["type"]}
        record = {"key": row["key"], "value": row["value"], "headers": headers}
        self._producer.produce(**{"topic": self.topic} | record | changes)

    async def shadow(self, *options, **settings):
        assert not self._producer.flush(30)
        code, out, err = await cdc(
            *("audit", "--shadow", *options),
            settings=self.settings | settings,
            deadline_s=90,
        )
        assert out, err
        if "--json" not in options:
            return code, out
        report = json.loads(out)
        report["counts"] = {name: n for name, n in report["counts"].items() if n}
        return code, report


@pytest.fixture
async def poller(source_of, kafka, topics, topic):
    source = await source_of()
    await source.execute(OUTBOX)
    await topics.create(topic, partitions=6)
    return Poller(source, kafka, topic)


async def test_equal_records_pass_and_nothing_is_written(poller, topics):
    _earlier, *published, _pending = await poller.write(30)
    for row in published:
        poller.publish(row)

    code, report = await poller.shadow("--json")

    assert (code, report["counts"]) == (0, {"equal": 28, "earlier": 1, "pending": 1})
    assert await topics.names() == [poller.topic]
    assert await poller.source.slot_row() is None


async def test_each_difference_is_named(poller, topics):
    rows = await poller.write(7)
    poller.publish(rows[0], key='"0"')
    poller.publish(rows[1], value='{"n":1}')
    poller.publish(rows[2], headers={"id": rows[2]["id"]})
    poller.publish(rows[3], partition=0)
    poller.publish(rows[6])
    poller.publish(rows[5], topic=await topics.create(f"{poller.topic}.invoices"))
    await poller.source.execute("ALTER TABLE outbox ADD route text DEFAULT ''")
    await poller.source.execute(
        "UPDATE outbox SET route = '.invoice' WHERE id = %s", rows[5]["id"]
    )

    code, report = await poller.shadow(
        "--json", CDC_OUTBOX__TOPIC=f"{poller.topic}{{route}}"
    )

    parts = ["key", "value", "header", "partition", "missing", "topic"]
    assert code == 7
    assert {one["id"]: one["part"] for one in report["findings"]} == {
        row["id"]: part for row, part in zip(rows, parts, strict=False)
    }
    assert report["counts"]["equal"] == 1


async def test_printed_remedies_fit_a_poller_without_headers(poller):
    for row in await poller.write(20):
        poller.publish(row, headers={})

    code, text = await poller.shadow(CDC_KAFKA__PARTITIONER="murmur2")
    remedies = ["--ignore-header id", "--ignore-header type"]

    assert code == 7
    assert all(one in text for one in [*remedies, "CDC_KAFKA__PARTITIONER=crc32"])
    assert (await poller.shadow(*" ".join(remedies).split()))[0] == 0


async def test_relay_keeps_the_pollers_partitions_and_is_not_its_own_witness(
    poller, topics
):
    assert (await cdc("init", "--yes", settings=poller.settings))[0] == 0
    async with RelayProcess(poller.settings) as relay:
        rows = await poller.write(60)
        await topics.read(poller.topic, 60, 60)
        assert await relay.stop() == 0

    code, report = await poller.shadow("--json")
    assert (code, report["result"]) == (7, "inconclusive")

    for row in rows:
        poller.publish(row)
    assert not poller._producer.flush(30)

    async def both():
        records = await topics.read_to_end(poller.topic)
        return len(records) == 120 and records

    assert len({(one.key, one.partition) for one in await eventually(both)}) == 60


async def test_absent_record_is_not_missing_if_the_topic_may_be_compacted(
    poller, topics, kafka_security
):
    user = f"User:{kafka_security.user}"
    login = {
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka_security.sasl,
        "CDC_KAFKA__SECURITY_PROTOCOL": "SASL_PLAINTEXT",
        "CDC_KAFKA__SASL__USERNAME": kafka_security.user,
        "CDC_KAFKA__SASL__PASSWORD": kafka_security.password,
    }
    await topics.allow(poller.topic, user, "Read")
    await topics.allow(poller.topic, "User:ANONYMOUS", "Write")
    first, _absent, last = await poller.write(3)
    poller.publish(first)
    poller.publish(last)

    _, unknown = await poller.shadow("--json", **login)
    _, known = await poller.shadow(
        "--json", **login, CDC_KAFKA__UNCOMPACTED_TOPICS=poller.topic
    )

    assert unknown["counts"] == {"equal": 2, "expired": 1}
    assert known["counts"] == {"equal": 2, "missing": 1}
