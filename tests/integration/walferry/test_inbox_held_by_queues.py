"""Queues that share an inbox name leave each other's held and failed events alone."""

import asyncio
import threading
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from psycopg_pool import ConnectionPool

from tests.integration.walferry.test_inbox_queues import (  # noqa: F401 - fixtures
    is_async,
    shop,
)
from tests.integration.walferry.test_inbox_sources import (
    STORED,
    failing_once,
    publish,
    store,
)
from tests.services.kafka_consumers import apply
from tests.services.patterns import returns
from tests.services.queues import Rabbit
from tests.waiting import eventually
from walferry import Inbox, hold
from walferry.inbox import RabbitQueue

# ruff: noqa: F811 - fixtures
pytestmark = [pytest.mark.postgres, pytest.mark.rabbitmq]
HELD = {"*": hold}


@asynccontextmanager
async def running(shop, queue, handlers):
    inbox, stop = Inbox("billing"), threading.Event()
    with ConnectionPool(shop.database.dsn, min_size=1, open=False) as pool:
        arguments = RabbitQueue(queue.url, queue.name), pool, handlers
        call = asyncio.to_thread(inbox.run, *arguments, stop=stop, retry_delay_s=0.1)
        task = asyncio.create_task(call)
        try:
            yield inbox
        finally:
            stop.set()
            await asyncio.wait_for(task, 60)


async def retry_a_new_event(shop, queue, name):
    """Retries go by age, so the due events have had their turn after this."""
    publish(queue, name, "other", {"type": "Probe"})
    is_applied = "SELECT count(*) FROM effect WHERE id = " + repr(name)
    await returns(shop.database, is_applied, 1)


@pytest.mark.parametrize("is_wanted", [True, False])
@pytest.mark.parametrize("is_at_once", [True, False])
async def test_held_event_is_deleted_only_once_no_queue_wants_it(
    shop, rabbitmq, topic, is_at_once, is_wanted
):
    mails, invoices = (Rabbit(rabbitmq.url, f"{topic}.{one}") for one in "mi")
    names, probe = ["a1", "a2", "b1"], {"Probe": failing_once()}
    async with AsyncExitStack() as stack:
        for queue in mails, invoices:
            await stack.enter_async_context(running(shop, queue, HELD | probe))
        for group in [[mails, invoices]] if is_at_once else [[mails], [invoices]]:
            for name in names:
                for queue in group:
                    publish(queue, name, "orders")
            await returns(shop.database, STORED, 3)
        await retry_a_new_event(shop, mails, "x1")
        await retry_a_new_event(shop, invoices, "y1")

    async with running(shop, mails, probe | {"*": None}):
        await retry_a_new_event(shop, mails, "z1")
        assert await shop.database.value(STORED) == 3
        async with running(shop, invoices, {"*": apply if is_wanted else None}):
            await returns(shop.database, STORED, 0)

    assert sorted((await shop.effects(3))[3:]) == (names if is_wanted else [])


async def test_held_event_does_not_make_its_queue_retry_those_of_another(
    shop, rabbitmq, topic
):
    payments, mails = (Rabbit(rabbitmq.url, f"{topic}.{one}") for one in "pm")
    publish(payments, "a1", "orders")
    await store(shop, payments, 1)
    row = "SELECT attempts || error FROM walferry_inbox_failed WHERE event_id = 'a1'"
    before = await shop.database.value(row)

    publish(mails, "b1", "orders")
    async with running(shop, mails, HELD | {"Probe": failing_once()}) as inbox:
        await eventually(lambda: inbox.status().parked)
        await retry_a_new_event(shop, mails, "x1")

    assert await shop.database.value(row) == before
