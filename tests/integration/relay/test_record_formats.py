"""Headers and record settings survive parking, resnapshot, replay and audit."""

import json

from tests.relays.process import RelayProcess, cdc, environment
from tests.waiting import eventually

TABLE = """
CREATE DOMAIN document AS jsonb;
CREATE DOMAIN metadata AS document;
CREATE TABLE outbox (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    aggregateid bigint, type text, payload text, headers metadata, shard int,
    happened timestamptz DEFAULT '2024-01-02 03:04:05.678+00',
    created_at timestamptz DEFAULT now()
)"""
INSERT = (
    "INSERT INTO outbox (aggregateid, type, payload, headers, shard)"
    " VALUES (%s, 'T', %s, %s, %s)"
)


def content(record):
    own = [pair for pair in record.headers[2:] if not pair[0].startswith("cdc.")]
    return record.key, record.value, record.partition, record.timestamp, own


async def test_records_are_the_same_when_streamed_retried_or_resnapshotted(
    source, kafka, topics, topic
):
    await topics.create(topic, partitions=2, configs={"retention.ms": "-1"})
    await source.create_outbox(TABLE)
    settings = environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_KAFKA__PARKED_TOPIC=f"{topic}-parked",
        CDC_ON_REFUSED="park",
        CDC_OUTBOX__TOPIC=topic,
        CDC_OUTBOX__COLUMNS__PARTITION="shard",
        CDC_OUTBOX__COLUMNS__TIMESTAMP="happened",
        CDC_RECORD__HEADERS='{"time": "{happened}"}',
        CDC_RECORD__TIME_FORMAT="rfc3339",
        CDC_RECORD__KEY_FORMAT="json",
        CDC_RECORD__VALUE_FORMAT="json",
    )

    async def run(*words):
        code, out, err = await cdc(*words, settings=settings)
        assert code == 0, out + err

    async def published():
        return sorted(map(content, await topics.read_to_end(topic)))

    await run("init")
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await source.execute(INSERT, 1, "a", '{"tenant": "ü"}', 1)
        await source.execute(INSERT, 2, "b", '{"n": 1.50}', 2)
        await source.execute(INSERT, 3, "c", "[]", 0)
        await topics.read(topic, 2)
        await relay.shows("walferry_parked_events", 1)
        await topics.grow(topic, 3)  # the printed remedy
        await run("parked", "retry", "--all")
        await topics.read(topic, 3)
        assert await relay.stop() == 0
    time_ms, time = 1_704_164_645_678, ("time", b"2024-01-02T03:04:05.678000Z")
    expected = [
        (b"1", b'"a"', 1, time_ms, [time, ("tenant", "ü".encode())]),
        (b"2", b'"b"', 2, time_ms, [time, ("n", b"1.50")]),
        (b"3", b'"c"', 0, time_ms, [time]),
    ]
    assert await published() == expected

    await source.drop_slot()
    # The resnapshot would wait ten seconds for an idle connection's statistics.
    await source.disconnect()
    await run("resnapshot", "--yes")
    assert await published() == expected
    await run("audit")
    await run("replay", "--since", "2020-01-01", "--yes")
    assert await published() == sorted(expected * 2)


async def test_event_is_parked_rather_than_published_without_its_headers(
    source_of, kafka, topics, topic
):
    source = await source_of("18", "pgoutput")
    await topics.create(topic, configs={"max.message.bytes": "10000"})
    await source.create_outbox(TABLE)
    settings = environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_OUTBOX__TOPIC=topic,
        CDC_KAFKA__PARKED_TOPIC=f"{topic}-parked",
        CDC_ON_REFUSED="park",
    )
    assert (await cdc("init", "--yes", settings=settings))[0] == 0
    columns = ["text", {"a": "x" * 20_000}, {"a": "x" * 2_000_000}, {"a": "b"}]

    async with RelayProcess(settings) as relay:
        await relay.streaming()
        for number, column in enumerate(columns):
            await source.execute(INSERT, number, str(number), json.dumps(column), None)
        (record,) = await topics.read(topic, 1)

        async def all_are_parked():
            _, listed, _ = await cdc("parked", "list", "--json", settings=settings)
            return len(json.loads(listed)) == 3

        await eventually(all_are_parked, 60)

    assert content(record)[-1] == [("a", b"b")]
