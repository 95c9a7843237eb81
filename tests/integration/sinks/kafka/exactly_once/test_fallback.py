"""When the sink falls back to at-least-once delivery, and how that ends."""

import asyncio
import struct

import pytest
from pydantic import SecretStr

from cdc.check_result import Status
from cdc.errors import Paused, SinkDenied, SinkUnavailable, StreamLost
from cdc.fallbacks import Fallback
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import batch, options
from tests.integration.sinks.kafka.exactly_once.relay import (
    Relay,
    event,
    prepared,
    publish,
)
from tests.servers.kafka_gateway import Gateway
from tests.waiting import eventually

pytestmark = pytest.mark.kafka

INIT_PRODUCER_ID = 22
END_TXN = 26
UNKNOWN_SERVER_ERROR = -1
COORDINATOR_NOT_AVAILABLE = 15
TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53


class Coordinator(Gateway):
    """Answers a relay's request for its transactional id with ``error``, if set."""

    error = 0
    asked = 0

    async def respond(self, request):
        if request.api == INIT_PRODUCER_ID and b"walferry" in request.body:
            self.asked += 1
            if self.error:
                return struct.pack(">ihqh", 0, self.error, -1, -1)
        return await request.forward()


@pytest.fixture(autouse=True)
def _frequent_rechecks(monkeypatch):
    for name in ("FIRST_RECHECK_S", "LONGEST_RECHECK_S"):
        monkeypatch.setattr(f"cdc.sinks.kafka.exactly_once.fallback.{name}", 0.05)


@pytest.fixture
async def coordinator(kafka, topics, topic, monkeypatch):
    await topics.create(topic)
    async with Coordinator(kafka.bootstrap_servers) as running:
        running.error = COORDINATOR_NOT_AVAILABLE
        monkeypatch.setattr("cdc.sinks.kafka.session.COORDINATOR_TIMEOUT_S", 0)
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


async def test_check_fails_without_a_coordinator_if_the_relay_has_fenced(
    coordinator, has_fenced, monkeypatch
):
    async def unavailable(request):
        if request.api == END_TXN:
            return struct.pack(">ih", 0, COORDINATOR_NOT_AVAILABLE)
        return await request.forward()

    coordinator.respond = unavailable
    monkeypatch.setattr("cdc.sinks.kafka.checks._PROOF_LIMIT_S", 0.5)

    for sink, status in (
        (Relay(has_fenced).sink, Status.FAILURE),
        (KafkaSink(has_fenced, "walferry-new"), Status.WARNING),
    ):
        statuses = {result.name: result.status for result in await sink.check([])}
        assert statuses["kafka.exactly_once"] is status


async def test_sink_asks_to_reconnect_once_the_coordinator_is_back(
    coordinator, topic, monkeypatch
):
    relay = Relay(await prepared(coordinator.address, topic))
    async with relay.leading() as sink:
        assert sink.active_fallbacks == {Fallback.AT_LEAST_ONCE}
        watching, asked = asyncio.create_task(sink.until_lost()), coordinator.asked
        await eventually(lambda: coordinator.asked > asked + 1)
        assert not watching.done()

        coordinator.error = 0
        with pytest.raises(Paused):
            await asyncio.wait_for(watching, 30)

    monkeypatch.undo()
    assert await publish(relay, event(topic, 100))


async def test_relay_that_lost_its_lock_leaves_the_transactional_id_alone(
    coordinator, topic
):
    checks = []

    def check_lock():
        checks.append(coordinator.asked)
        raise StreamLost("another relay may have taken over")

    async with Relay(await prepared(coordinator.address, topic)).leading() as sink:
        coordinator.error, sink.before_send = 0, check_lock
        watching = asyncio.create_task(sink.until_lost())
        await eventually(lambda: len(checks) > 3)
        assert watching.cancel()

    assert checks[-1] == checks[-2]


async def test_sink_asks_to_reconnect_once_it_may_read_a_topic(
    kafka_security, topics, topic
):
    principal = f"User:{kafka_security.user}"
    await topics.create(topic)
    await topics.allow(topic, principal, "Write")
    relay = Relay(
        options(
            kafka_security.sasl,
            state_topic=f"{topic}.positions",
            security_protocol="SASL_PLAINTEXT",
            sasl_username=kafka_security.user,
            sasl_password=SecretStr(kafka_security.password),
        )
    )
    await relay.sink.positions.make()
    async with relay.leading() as sink:
        await (await sink.publish(batch(event(topic, 100))))
        assert sink.active_fallbacks == {Fallback.AT_LEAST_ONCE}

        await topics.allow(topic, principal, "Read")
        with pytest.raises(Paused):
            await asyncio.wait_for(sink.until_lost(), 30)

    assert await publish(relay, event(topic, 200))
