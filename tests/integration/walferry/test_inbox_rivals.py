"""Two calls of run() under one name must not split an event's effects."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from psycopg_pool import ConnectionPool

from tests.integration.walferry.test_inbox_queues import redis_url  # noqa: F401
from tests.services.queues import Redis
from tests.waiting import eventually
from walferry import Inbox, UsageError, hold
from walferry.inbox import RedisStream

# ruff: noqa: F811 - fixtures
pytestmark = [pytest.mark.postgres, pytest.mark.redis]


def bill(_connection, _event):
    pass


def mail(_connection, _event):
    pass


@pytest.mark.parametrize("batch_size", [1, 10])
@pytest.mark.parametrize(
    ("name", "second", "is_refused"),
    [
        (None, mail, True),
        ("shop", partial(mail), True),
        (None, partial(bill), False),  # as while a queue is replaced
        (None, None, False),
        ("mail", mail, False),
    ],
)
async def test_call_stops_before_it_acknowledges_what_another_handler_got(
    database, redis_url, topic, *, batch_size, name, second, is_refused
):
    queue, first, stop = Redis(redis_url, topic), Inbox("shop"), threading.Event()
    calls = [(first, "a", bill), (Inbox(name) if name else first, "b", second)]

    def pending():
        return sum(one["pending"] + one["lag"] for one in client.xinfo_groups(topic))

    def run(inbox, group, handler):
        source, handlers = RedisStream(client, topic, group), {"*": handler}
        inbox.run(source, pool, handlers, stop=stop, batch_size=batch_size)

    with (
        queue.client() as client,
        ConnectionPool(database.dsn, open=False) as pool,
        ThreadPoolExecutor() as threads,
    ):
        for _, group, _ in calls:
            client.xgroup_create(topic, group, mkstream=True)
        queue.send("a1", "b1")
        try:
            running = [threads.submit(run, *calls[0])]
            await eventually(lambda: first.status().applied == 2)
            running.append(threads.submit(run, *calls[1]))
            await eventually(lambda: running[1].done() or not pending())
        finally:
            stop.set()
        errors = [type(one.exception()) for one in running if one.exception()]

        assert (errors, pending()) == (([UsageError], 2) if is_refused else ([], 0))


@pytest.mark.parametrize(("second", "is_refused"), [(mail, True), (bill, False)])
async def test_two_groups_with_other_handlers_cannot_share_a_held_event(
    database, redis_url, topic, second, is_refused
):
    queue, inbox, stop = Redis(redis_url, topic), Inbox("shop"), threading.Event()

    def pending():
        return sum(one["pending"] + one["lag"] for one in client.xinfo_groups(topic))

    def run(group, handler):
        handlers = {"Paid": handler, "*": hold}
        inbox.run(RedisStream(client, topic, group), pool, handlers, stop=stop)

    with (
        queue.client() as client,
        ConnectionPool(database.dsn, open=False) as pool,
        ThreadPoolExecutor() as threads,
    ):
        for group in "ab":
            client.xgroup_create(topic, group, mkstream=True)
        queue.send("a1")
        try:
            running = [threads.submit(run, "a", bill)]
            await eventually(lambda: pending() == 1)
            running.append(threads.submit(run, "b", second))
            await eventually(lambda: running[1].done() or not pending())
        finally:
            stop.set()
        errors = [type(one.exception()) for one in running if one.exception()]

        assert (errors, pending()) == (([UsageError], 1) if is_refused else ([], 0))
