"""A relay that waits for Kafka pages, instead of giving up exactly-once delivery."""

import pytest

from tests.relays.harness import Relay
from tests.servers.kafka_outage import TooFewReplicas
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.slow]


async def test_standby_that_takes_over_waits_and_its_page_offers_at_least_once(
    source_of, kafka, topics, topic, chat
):
    def process():
        made = relay.process()
        made.program = "tests.relays.short_limits"
        return made

    async def values():
        return [record.value for record in await topics.read_to_end(topic)]

    def is_offered():
        pages = [body["text"] for body in chat.bodies if body["level"] == "critical"]
        return any("CDC_KAFKA__DELIVERY=at_least_once" in page for page in pages)

    await topics.create(topic)
    async with TooFewReplicas(kafka.bootstrap_servers) as gateway:
        settings = {
            "CDC_KAFKA__BOOTSTRAP_SERVERS": gateway.address,
            "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
            "CDC_OUTBOX__TOPIC": topic,
            "CDC_BACKOFF__MAX_S": "1",
            "CDC_ALARMS__NOTIFY": chat.url,
            "CDC_ALARMS__PAGE_AFTER_S": "5",
        }
        relay = Relay(source=await source_of("18", "pgoutput"), overrides=settings)
        await relay.succeeds("init", "--yes")
        async with relay.process() as leader:
            await relay.source.insert_event()
            await eventually(values, 60)
            async with process() as standby:
                await standby.standing_by()
                gateway.is_out = True
                await relay.source.insert_event()

                async def is_appended():
                    return len(await values()) == 2

                await eventually(is_appended)
                await leader.kill()
                await eventually(is_offered, 60, what="a page offers at-least-once")

                gateway.is_out = False
                await standby.streaming(60)
                await standby.shows("walferry_events_published_total", 1)

    assert len(await values()) == 2
