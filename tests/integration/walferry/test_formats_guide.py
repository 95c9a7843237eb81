"""The Avro and CloudEvents examples of docs/kafka.md work, with both sources."""

import re
from datetime import UTC

import psycopg
import pytest
from fastavro.validation import ValidationError

from docs.lists import ROOT
from tests.relays.process import RelayProcess, cdc, environment
from tests.services.broker_examples import broker_example
from walferry import emit

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]
PAGE = (ROOT / "docs" / "kafka.md").read_text("utf-8")
TO_BYTEA, CLOUDEVENTS_SETTINGS, CLOUDEVENTS_CONSUMER = re.findall(
    r"(?ms)^```\w+\n(.*?)^```", PAGE.partition("## Avro")[2]
)


def run(example, **names):
    exec(example, names)  # noqa: S102 - the guide's example
    return names


@pytest.fixture
async def source(source_of):
    return await source_of()


@pytest.fixture(params=["slot", "polling"])
async def settings(request, source, kafka, topics, topic):
    await topics.create(topic)
    settings = environment(
        source,
        CDC_SOURCE=request.param,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_OUTBOX__TOPIC=topic,
    )
    code, out, err = await cdc("init", settings=settings)
    assert code == 0, out + err
    return settings


async def test_relay_publishes_avro_unchanged(
    source, settings, topics, topic, monkeypatch
):
    await source.execute(TO_BYTEA)
    monkeypatch.setenv("REGISTRY_URL", "mock://")
    example = run(broker_example("with_avro"))
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        with psycopg.connect(source.dsn) as connection:
            for invalid in ({"total": 1.9}, {"total": 1, "totl": 2}):
                with pytest.raises((ValidationError, ValueError)):
                    example["order_placed"](connection, 1, invalid)
            example["order_placed"](connection, 1, {"total": 300})
            emit(connection, "order", 1, "EveryByte", bytes(range(256)))
            emit(connection, "order", 1, "Empty", b"")
            emit(connection, "order", 1, "Json", {"a": "é"})
        avro, *others = await topics.read(topic, 4)

    assert avro.value == b"\0" + example["schema_id"].to_bytes(4, "big") + b"\xd8\x04"
    assert example["deserialize"](avro.value) == {"total": 300}
    expected = [bytes(range(256)), b"", '{"a":"é"}'.encode()]
    assert [record.value for record in others] == expected


async def test_sdk_reads_records_as_cloudevents(
    source, settings, topics, topic, tmp_path, monkeypatch
):
    (tmp_path / "cdc.toml").write_text(CLOUDEVENTS_SETTINGS)
    monkeypatch.chdir(tmp_path)
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        with psycopg.connect(source.dsn) as connection:
            event_id = emit(connection, "order", 7, "OrderPlaced", {"total": 12})
        (record,) = await topics.read(topic, 1)

    event = run(CLOUDEVENTS_CONSUMER, record=record)["event"]
    created_at = await source.value("SELECT created_at FROM outbox")
    assert event.get_id() == str(event_id)
    assert event.get_source() == "/shop/order"
    assert event.get_type() == "OrderPlaced"
    assert event.get_subject() == "7"
    assert event.get_time() == created_at.astimezone(UTC)
    assert event.get_data() == {"total": 12}
