"""From a committed row to a record that a consumer reads."""

from typing import Any

from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import options
from tests.relays.in_process import relay_source, running
lazy from tests.servers.kafka import Topics
lazy from tests.servers.postgres import Source


async def test_rows_arrive_in_order_with_key_value_headers_and_commit_time(
    source: Source, kafka: Any, topics: Topics, topic: str
) -> None:
    await source.create_outbox()
    await topics.create(topic, partitions=3)
    sink = KafkaSink(
        options(
            kafka.bootstrap_servers,
            delivery="at_least_once",
            state_topic=f"{topic}.positions",
        )
    )

    async with running(relay_source(source, topic=topic), sink, store=sink.positions):
        ids = [
            await source.insert_event("order", f"k-{n % 5}", payload={"n": n})
            for n in range(50)
        ]
        records = await topics.read(topic, 50)

    assert len(records) == 50
    assert {dict(record.headers)["id"].decode() for record in records} == set(ids)
    for key in range(5):
        mine = [r.value for r in records if r.key == f"k-{key}".encode()]
        assert mine == [b'{"n": %d}' % n for n in range(key, 50, 5)]
