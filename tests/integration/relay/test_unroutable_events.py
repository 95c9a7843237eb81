"""An event that no queue receives delays its own aggregate and nothing else."""

import pytest

from tests.relays.process import RelayProcess, cdc, environment

pytestmark = [pytest.mark.postgres, pytest.mark.rabbitmq]

ROWS = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
SELECT CASE WHEN mod(n, 20) < 2 THEN 'shop.order' ELSE 'shop.customer' END, '1',
       CASE WHEN mod(n, 20) = 0 THEN 'was:paid' ELSE 'changed' END,
       jsonb_build_array(n, repeat('x', 4000))
  FROM generate_series(0, 1999) n"""


async def test_unroutable_aggregate_does_not_block_a_backlog_larger_than_the_window(
    rabbitmq, queues, source_of, topic
):
    """Every batch has a waiting event, and both aggregate types use the key 1."""
    source = await source_of()
    await queues.create(topic, "#.changed")
    settings = environment(
        source,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=rabbitmq.url,
        CDC_RABBITMQ__EXCHANGE=topic,
        CDC_WINDOW__BYTES="2MB",
    )
    assert (await cdc("init", settings=settings))[0] == 0
    await source.execute(ROWS)

    async with RelayProcess(settings) as relay:
        await relay.shows("walferry_events_published_total", 1800)
        await relay.shows("walferry_in_flight_events", 200)
        await queues.bind(topic, "#.was:paid")
        received = await queues.read(topic, 2000)
        await relay.shows("walferry_events_published_total", 2000)
        assert await relay.stop() == 0

    numbers = [int(one.value[1:].partition(b",")[0]) for one in received]
    assert numbers == sorted(range(2000), key=lambda number: number % 20 < 2)
