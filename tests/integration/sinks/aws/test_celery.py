"""Celery with SQS as its broker, compared with what kombu sends itself."""

import base64
import json

import psycopg
import pytest
from kombu import Exchange, Queue
from kombu.common import Broadcast

from tests.integration.embedded.test_runrelay import SEND, Project
from tests.relays.harness import Relay
from tests.services.celery_worker import CeleryWorker
from tests.services.shop import DONE, OUTBOX, make_app
from tests.waiting import eventually
from walferry import UsageError
from walferry.celery import tasks_in

pytestmark = [pytest.mark.postgres, pytest.mark.aws]


@pytest.fixture
async def relay(source_of, environment):
    relay = Relay(source=await source_of(), overrides=environment | {"CDC_SINK": "sqs"})
    await relay.succeeds("init")
    return relay


def service(server, **options):
    app = make_app(f"sqs://127.0.0.1:{server.port}", amqp=OUTBOX)
    app.conf.broker_transport_options = options
    return app


def send(app, source, *arguments, **options):
    with (
        psycopg.connect(source.dsn) as connection,
        connection.transaction(),
        tasks_in(connection),
    ):
        app.send_task("shop.ship", arguments, **options)


@pytest.mark.parametrize(
    "naming", ["prefix", pytest.param("predefined", marks=pytest.mark.slow)]
)
async def test_unchanged_worker_runs_a_task(
    relay, gateway, new_queue, topic, tmp_path, naming
):
    source, options = relay.source, {"queue_name_prefix": f"{topic}.shop:"}
    if naming == "predefined":
        own = {"access_key_id": "dummy", "secret_access_key": "dummy-secret"}
        options = {
            "predefined_queues": {"celery": {"url": new_queue(topic).url, **own}}
        }
    await source.execute(DONE)
    with service(gateway, **options) as app:
        app.conf.task_send_sent_event = True
        send(app, source, "outbox", 7)
    assert not gateway.actions
    (row,) = await source.fetch("SELECT * FROM outbox")
    assert "dummy" not in str(row)

    variables = {"SHOP_DATABASE": source.dsn, "SHOP_OPTIONS": json.dumps(options)}
    worker = CeleryWorker("tests.services.sqs_shop", tmp_path / "log", variables)
    async with relay.process(), worker:
        done = await eventually(lambda: source.fetch("SELECT number FROM done"), 60)

    assert done == [{"number": 7}]


async def test_message_is_the_one_that_kombu_sends(relay, elasticmq, queue):
    options = {
        "task_id": "same",
        "queue": queue.name,
        "MessageGroupId": "g",
        "message_attributes": {
            "text": {"DataType": "String", "StringValue": "é"},
            "data": {"DataType": "Binary", "BinaryValue": b"\xff"},
        },
    }
    with service(elasticmq) as app:
        app.conf.task_queues = [Queue(queue.name, Exchange("shop", "topic"), "a.b")]
        app.send_task("shop.ship", ("é", 1), **options)
        send(app, relay.source, "é", 1, **options)

    async with relay.process() as running:
        await running.streaming()
        await running.shows("walferry_events_published_total", 1)

    direct, relayed = await queue.messages()
    theirs, ours = (
        json.loads(base64.b64decode(got.value)) for got in (direct, relayed)
    )
    del theirs["properties"]["delivery_tag"], ours["properties"]["delivery_tag"]
    assert ours == theirs
    assert dict(relayed.headers) == dict(direct.headers) != {}


async def test_task_that_sqs_would_refuse_fails_in_the_caller(
    source_of, gateway, queue
):
    source = await source_of()
    await source.create_outbox()
    predefined = {"predefined_queues": {queue.name: {"url": queue.url}}}
    for transport, options, cause in [
        ({}, {"queue": "a b"}, "a b"),
        ({}, {"queue": "everyone"}, "outbox=False"),
        ({}, {"exchange": "none", "routing_key": "k"}, "task_queues"),
        ({}, {"MessageGroupId": "a b"}, "MessageGroupId"),
        ({}, {"message_attributes": {"a": "b"}}, "DataType"),
        ({}, {"kwargs": {"data": "x" * 600_000}}, "1048576"),
        (predefined, {}, "predefined_queues"),
    ]:
        with service(gateway, **transport) as app:
            app.conf.task_queues = [Queue("celery"), Broadcast("everyone")]
            with pytest.raises(UsageError, match=cause):
                send(app, source, **options)

    assert await source.value("SELECT count(*) FROM outbox") == 0


@pytest.mark.slow
async def test_runrelay_finds_the_endpoint_and_key(
    source_of, gateway, new_queue, tmp_path
):
    source, queue = await source_of(), new_queue("celery")
    gateway.refuse = lambda headers, _: "AccessDenied" * ("=own/" not in str(headers))
    project = Project(tmp_path, source.dsn, f"sqs://own:a%2Fb@127.0.0.1:{gateway.port}")
    assert (await project.manage("migrate")).returncode == 0
    assert (await project.manage("shell", "-c", SEND)).returncode == 0

    async def is_streaming():
        return (await project.manage("cdc", "status")).returncode == 0

    with project.relay():
        await eventually(queue.messages, 60)
        await eventually(is_streaming, 60)

    assert gateway.batches == [1]
