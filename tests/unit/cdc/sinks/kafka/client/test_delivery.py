"""A delivery follows its record batches in order, and may share them with others."""

import asyncio

import pytest

from cdc.errors import SinkUncertain
from cdc.sinks.kafka.client.batches import KafkaDelivery

pytestmark = pytest.mark.usefixtures("virtual_time")


def delivery_of(*sent):
    delivery = KafkaDelivery()
    delivery.sent += sent
    return asyncio.ensure_future(delivery)


async def is_pending(outcome):
    _, pending = await asyncio.wait([outcome], timeout=1)
    return bool(pending)


async def test_failure_waits_for_the_earlier_record_batches():
    first, second, third = (asyncio.Future() for _ in range(3))
    outcome = delivery_of(first, second, third)

    second.set_exception(SinkUncertain())
    assert await is_pending(outcome)
    first.set_result(None)

    with pytest.raises(SinkUncertain):
        await outcome


async def test_released_events_must_still_be_acknowledged():
    delivery, released, sent = KafkaDelivery(), asyncio.Future(), asyncio.Future()
    delivery.waiting.append(released)
    outcome = asyncio.ensure_future(delivery)
    assert await is_pending(outcome)

    delivery.sent.append(sent)
    released.set_result(None)
    assert await is_pending(outcome)
    sent.set_result(None)

    assert await outcome is None


async def test_cancelling_one_delivery_leaves_a_shared_record_batch_alone():
    shared = asyncio.Future()
    cancelled, other = delivery_of(shared), delivery_of(shared)
    assert await is_pending(cancelled)

    cancelled.cancel()
    assert await is_pending(other)
    shared.set_result(None)

    assert await other is None
