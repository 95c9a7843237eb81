"""Without a transaction coordinator, the sink waits and publishes nothing."""

import struct

import pytest

from cdc.check_result import Status
from cdc.errors import SinkDenied, SinkUnavailable
from tests.integration.sinks.kafka.events import batch
from tests.integration.sinks.kafka.exactly_once.relay import (
    Relay,
    event,
    prepared,
    publish,
)
from tests.servers.kafka_gateway import Gateway

pytestmark = pytest.mark.kafka

INIT_PRODUCER_ID = 22
END_TXN = 26
UNKNOWN_SERVER_ERROR = -1
COORDINATOR_NOT_AVAILABLE = 15
TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53


class Coordinator(Gateway):
    """Answers a relay's request for its transactional id with ``error``, if set."""

    error = 0

    async def respond(self, request):
        if (
            request.api == INIT_PRODUCER_ID
            and b"walferry" in request.body
            and self.error
        ):
            return struct.pack(">ihqh", 0, self.error, -1, -1)
        return await request.forward()


@pytest.fixture
async def coordinator(kafka, topics, topic, monkeypatch):
    await topics.create(topic)
    async with Coordinator(kafka.bootstrap_servers) as running:
        running.error = COORDINATOR_NOT_AVAILABLE
        monkeypatch.setattr(
            "cdc.sinks.kafka.exactly_once.takeover.TAKE_OVER_LIMIT_S", 0.5
        )
        yield running


@pytest.fixture
async def has_fenced(coordinator, topic, monkeypatch):
    """Return the settings of a relay that has published an event exactly once."""
    settings, coordinator.error = await prepared(coordinator.address, topic), 0
    with monkeypatch.context() as patient:
        patient.setattr("cdc.sinks.kafka.exactly_once.takeover.TAKE_OVER_LIMIT_S", 30)
        assert await publish(Relay(settings), event(topic, 100))
    return settings


@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (COORDINATOR_NOT_AVAILABLE, SinkUnavailable),
        (TRANSACTIONAL_ID_AUTHORIZATION_FAILED, SinkUnavailable),
        (UNKNOWN_SERVER_ERROR, SinkDenied),
    ],
)
async def test_new_process_of_a_relay_that_has_fenced_waits_unless_told_otherwise(
    has_fenced, coordinator, topics, topic, error, raised
):
    coordinator.error = error

    with pytest.raises(raised) as waiting:
        await publish(Relay(has_fenced), event(topic, 200))

    chosen = waiting.value.hint.partition("CDC_KAFKA__DELIVERY=")[2].partition(",")[0]
    weaker = has_fenced.model_copy(update={"delivery": chosen})
    assert not await publish(Relay(weaker), event(topic, 300))
    assert [one.value for one in await topics.read_to_end(topic)] == [b"100", b"300"]


async def test_check_fails_without_a_coordinator(coordinator, has_fenced, monkeypatch):
    async def unavailable(request):
        if request.api == END_TXN:
            return struct.pack(">ih", 0, COORDINATOR_NOT_AVAILABLE)
        return await request.forward()

    coordinator.respond = unavailable
    monkeypatch.setattr("cdc.sinks.kafka.checks._PROOF_LIMIT_S", 0.5)

    results = {result.name: result for result in await Relay(has_fenced).sink.check([])}

    assert results["kafka.exactly_once"].status is Status.FAILURE
    assert "transaction.state.log" in results["kafka.exactly_once"].remedy


async def test_init_is_refused_without_a_coordinator(coordinator, topic):
    sink = Relay(await prepared(coordinator.address, topic)).sink

    with pytest.raises(SinkUnavailable) as refusal:
        await sink.make()

    assert "transaction.state.log" in refusal.value.hint


async def test_init_does_not_fence_a_running_relay(
    has_fenced, topics, topic, monkeypatch
):
    monkeypatch.undo()
    async with Relay(has_fenced).leading() as sink:
        await Relay(has_fenced).sink.make()
        other = await topics.create(f"{topic}.other")  # the relay must fence it
        await (await sink.publish(batch(event(other, 200))))

    assert len(await topics.read_to_end(other)) == 1
