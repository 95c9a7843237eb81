"""A real worker sees the same tasks with and without walferry, on every broker.

Each difference that this test allows is in the docstring of ``OutboxAMQP``.
"""

import asyncio
import pickle
import re
from contextlib import contextmanager, nullcontext
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial
from pprint import pformat
from uuid import UUID

import psycopg
import pytest
from celery import chain, chord, group

from cdc.local import LocalRedis, LocalSqs
from cdc.local.aws import aws_environment
from tests.relays.harness import Relay
from tests.services.celery_worker import CeleryWorker
from tests.services.echo_shop import close_backend, make_echo_app
from tests.services.shop import OUTBOX
from walferry.celery import tasks_in

pytestmark = [pytest.mark.postgres, pytest.mark.redis, pytest.mark.slow]

GENERATED_ID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[347][0-9a-f-]{21}")
AT = datetime(2026, 1, 2, 3, 4, 5, 678, timezone(timedelta(hours=2)))
AMQP_VALUES = ["é", 2**40, 1.0, True, None, b"\xff", Decimal("-1.50"), AT, {"a": []}]
# Without walferry, RabbitMQ's client refuses the others in a header.
VALUES = [*AMQP_VALUES, UUID(int=7), date(2026, 1, 2), time(3, 4), datetime(2026, 1, 2)]  # noqa: DTZ001


@pytest.fixture
def redis():
    with LocalRedis() as server:
        yield server


def send_all(app, prefix, now, header_values):
    """Send the same tasks each time, and return their results."""

    def echo(label, *args, **kwargs):
        return app.signature("echo", args, {"label": label, **kwargs})

    options = {
        "plain": {},
        "headers": {"headers": {"values": header_values, "tenant": "a"}},
        "own options": {"run_as": UUID(int=8), "run_dry": None, "values": VALUES},
        "properties": {"app_id": "shop", "type": "job", "delivery_mode": 1},
        "priority": {"priority": 6},
        "expiry": {"expires": 3600, "now": now},
        "eta": {"eta": AT, "time_limit": 60, "soft_time_limit": 50, "shadow": "s"},
        "compressed": {"compression": "zlib"},
        "routing": {"queue": f"{prefix}-mail", "routing_key": "mail.sent"},
        "linked": {"link": echo("callback")},
    }
    canvases = [
        *(echo(label, VALUES).set(**given) for label, given in options.items()),
        echo("failure", fails=True),
        chain(echo("first").set(run_as="a"), echo("second").set(run_as="b"), app=app),
        group([echo("left").set(run_as="a"), echo("right")], app=app),
        chord([echo("part 1"), echo("part 2")], echo("body").set(run_as="b"), app=app),
    ]
    return [canvas.apply_async() for canvas in canvases]


def comparable(request):
    """Print a request with its types, and number its generated ids."""
    # The broker sets these for each delivery.
    request["properties"].pop("delivery_tag", None)
    for name in ("sqs_message", "sqs_queue"):
        request["properties"].get("delivery_info", {}).pop(name, None)
    ids = {}
    return GENERATED_ID.sub(
        lambda found: f"id {ids.setdefault(found[0], len(ids))}", pformat(request)
    )


def observe(app, scope, *arguments):
    """Run the tasks, and return their results and what the worker has seen."""
    with app:
        with scope:
            sent = send_all(app, *arguments)
        results = [result.get(60, propagate=False) for result in sent]
        results += [child.get(60) for child in sent[9].children]
        requests = app.backend.client.hgetall("requests")
        app.backend.client.delete("requests")
        close_backend(app)
    return pformat(results), {
        label.decode(): pickle.loads(request)  # noqa: S301 - from our own worker
        for label, request in requests.items()
    }


@pytest.fixture
def compare(database, redis, topic, tmp_path):
    return partial(compare_on, database, redis, topic, tmp_path)


async def test_worker_sees_the_same_tasks_on_redis(compare, redis):
    await compare(redis.url, {"CDC_SINK": "redis", "CDC_REDIS__URL": redis.url})


@pytest.mark.rabbitmq
async def test_worker_sees_the_same_tasks_on_rabbitmq(compare, rabbitmq, topic):
    settings = {
        "CDC_RABBITMQ__URL": rabbitmq.url,
        "CDC_RABBITMQ__EXCHANGE": f"{topic}-events",
    }
    await compare(rabbitmq.url, {"CDC_SINK": "rabbitmq", **settings})


@pytest.mark.aws
async def test_worker_sees_the_same_tasks_on_sqs(compare, monkeypatch):
    with LocalSqs() as server:
        variables = aws_environment(server.url)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        await compare(
            f"sqs://127.0.0.1:{server.port}", {"CDC_SINK": "sqs", **variables}
        )


async def compare_on(database, redis, topic, tmp_path, url, settings):
    is_amqp = settings["CDC_SINK"] == "rabbitmq"
    relay = Relay(source=database, overrides=settings)
    await relay.succeeds("init", "--yes")
    variables = {"SHOP_BROKER": url, "SHOP_BACKEND": redis.url, "SHOP_PREFIX": topic}
    worker = CeleryWorker("tests.services.echo_shop", tmp_path / "log", variables)
    arguments = topic, datetime.now(UTC), AMQP_VALUES if is_amqp else VALUES

    @contextmanager
    def transaction():
        with psycopg.connect(database.dsn) as connection, tasks_in(connection):
            yield

    async with worker, relay.process():
        (direct_results, direct), (relayed_results, relayed) = [
            await asyncio.to_thread(
                observe, make_echo_app(url, redis.url, topic, amqp), scope, *arguments
            )
            for amqp, scope in [(None, nullcontext()), (OUTBOX, transaction())]
        ]

    # The worker sends the callback, the chain's second task and the chord's body.
    assert await database.value("SELECT count(*) FROM outbox") == len(direct) - 3 == 16
    assert relayed_results == direct_results
    assert relayed.keys() == direct.keys()
    for label, request in relayed.items():
        if is_amqp:
            request["properties"].pop("message_id", None)
        assert comparable(request) == comparable(direct[label]), label
