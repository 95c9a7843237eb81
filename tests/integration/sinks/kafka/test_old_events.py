"""Events that are published long after their commit, as after an outage."""

from typing import Any

import pytest

from cdc.local import PortLease
from cdc.sinks.kafka.sink import KafkaSink
from tests.conftest import KAFKA_VERSION
from tests.integration.sinks.kafka.events import (
    batch,
    entered,
    event,
    now_ms,
    options,
    values,
)
from tests.servers.kafka import Topics
from tests.servers.kafka_proxy import KafkaProxy
from tests.servers.kafka_security import PROXIED, SharedKafka
lazy from tests.servers.certificates import Certificate

pytestmark = pytest.mark.kafka

HOUR_MS = 3_600_000


# This broker expires a producer one minute after the timestamp of its newest record.
FORGETS = {
    "producer.id.expiration.ms": "60000",
    "producer.id.expiration.check.interval.ms": "200",
}


@pytest.mark.slow
async def test_events_with_old_timestamps_are_not_duplicated_after_a_lost_response(
    kafka_certificate: Certificate, topic: str
) -> None:
    """With old commit times, the broker would expire the producer before the retry."""
    old_ms = now_ms() - HOUR_MS
    given = [event(topic, value=b"%d" % n, timestamp_ms=old_ms) for n in range(3)]

    with (
        PortLease() as lease,
        SharedKafka(
            KAFKA_VERSION,
            proxy_port=lease.port,
            certificate=kafka_certificate,
            properties=FORGETS,
        ) as broker,
    ):
        async with (
            Topics(broker.bootstrap_servers, topic) as topics,
            KafkaProxy(broker.port(PROXIED), listen_port=lease.port) as proxy,
            entered(KafkaSink(options(proxy.address, request_timeout_s=1.0))) as sink,
        ):
            await topics.create(topic)
            proxy.lose_answer()
            await (await sink.publish(batch(given)))
            records = await topics.read_to_end(topic)

    assert values(records) == [b"0", b"1", b"2"]


async def test_events_published_after_an_outage_remain_readable(
    kafka: Any, topics: Topics, topic: str
) -> None:
    """Retention is also measured from the record's timestamp."""
    await topics.create(topic, configs={"retention.ms": str(HOUR_MS)})
    ages_ms = [HOUR_MS, HOUR_MS // 4]
    given = [event(topic, timestamp_ms=now_ms() - age_ms) for age_ms in ages_ms]

    async with entered(KafkaSink(options(kafka.bootstrap_servers))) as sink:
        await (await sink.publish(batch(given)))

    old, recent = await topics.read(topic, 2)
    assert now_ms() - old.timestamp < HOUR_MS // 4
    assert recent.timestamp == given[1].timestamp_ms
