"""The sink reports a deleted or truncated topic, whose events are lost."""

import pytest
from structlog.testing import capture_logs

from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import batch, options
from tests.integration.sinks.kafka.exactly_once.relay import Relay, event
from tests.waiting import eventually

pytestmark = pytest.mark.kafka


@pytest.fixture(params=["exactly_once", "at_least_once"])
async def settings(request, kafka, topics, topic, monkeypatch):
    monkeypatch.setattr("cdc.sinks.kafka.topic_watch.POLL_S", 0.2)
    given = options(
        kafka.bootstrap_servers,
        state_topic=f"{topic}.positions",
        delivery=request.param,
    )
    await KafkaSink(given).positions.make()
    await topics.create(topic)
    return given


async def publish(relay, topic, lsn):
    await (await relay.sink.publish(batch(event(topic, lsn))))
    await relay.store(lsn + 1)


async def test_topic_recreated_while_stopped_is_reported_once(
    settings, topics, topic, monkeypatch
):
    # A relay with many partitions stores its offsets this rarely.
    monkeypatch.setattr("cdc.sinks.kafka.stores.positions._OFFSETS_BYTES_S", 1)
    async with (first := Relay(settings)).leading():
        await publish(first, topic, 100)
    await topics.create_again(topic)

    with capture_logs() as logs:
        async with (second := Relay(settings)).leading():
            await publish(second, topic, 200)
        async with (third := Relay(settings)).leading():
            await publish(third, topic, 300)

    lost = [list(one.sink.lost_topics) for one in (first, second, third)]
    assert lost == [[], [topic], []]
    (line,) = [one for one in logs if one["event"] == "topic_lost"]
    assert "cdc audit" in line["remedy"]


@pytest.mark.parametrize("fault", ["delete", "create_again"])
async def test_idle_relay_reports_a_lost_topic(settings, topics, topic, fault):
    async with (relay := Relay(settings)).leading() as sink:
        await publish(relay, topic, 100)
        await getattr(topics, fault)(topic)

        await eventually(lambda: topic in sink.lost_topics, what="the loss is reported")


async def test_partition_that_became_shorter_is_reported(kafka, topics, topic):
    settings = options(kafka.bootstrap_servers, state_topic=f"{topic}.positions")
    await KafkaSink(settings).positions.make()
    await topics.create(topic)
    async with (first := Relay(settings)).leading() as sink:
        await publish(first, topic, 100)
        # What a start finds after an unclean leader election.
        sink.positions.offsets.topics[topic].offsets[0] += 50
        await sink.positions.write_offsets(sink.positions.offsets)

    async with Relay(settings).leading() as sink:
        assert list(sink.lost_topics) == [topic]
