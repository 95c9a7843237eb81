"""On a broker that cannot fence, every command names the step, and no event is lost."""

import pytest

from cdc.errors import ExitCode
from tests.integration.sinks.kafka.exactly_once.test_fence_safety import Redpanda
from tests.relays.harness import Relay

pytestmark = pytest.mark.kafka

STEP = "CDC_KAFKA__DELIVERY=at_least_once"
CHOSEN = dict([STEP.split("=")])
SLOTS = "SELECT FROM pg_replication_slots WHERE database = current_database()"


@pytest.fixture
async def relay(source_of, kafka, topics, topic):
    await topics.create(topic)
    settings = {
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
        "CDC_OUTBOX__TOPIC": topic,
    }
    return Relay(source=await source_of(), overrides=settings)


async def test_redpanda_gets_no_slot_and_keeps_one_that_exists(
    relay, kafka, topics, topic
):
    async def refusal(*command):
        return await relay.output(*command, code=ExitCode.REQUIREMENT)

    async with Redpanda(kafka.bootstrap_servers) as broker:
        relay.overrides["CDC_KAFKA__BOOTSTRAP_SERVERS"] = broker.address
        assert STEP in await refusal("init", "--yes")
        assert not await relay.source.fetch(SLOTS)

        await relay.succeeds("init", "--yes", **CHOSEN)
        event_id = await relay.source.insert_event()
        for command in (["init", "--yes"], ["check"], ["run"]):
            assert STEP in await refusal(*command)

        async with relay.process(**CHOSEN):
            (record,) = await topics.read(topic, 1, 60)

    assert dict(record.headers)["id"].decode() == event_id
