"""run() gives NATS, RabbitMQ, Redis and SQS what it gives Kafka.

The seeded histories add kills and restarts.
"""

import asyncio
import shlex
import time
from contextlib import closing
from dataclasses import fields
from datetime import timedelta
from functools import partial
from urllib.parse import urlsplit

import pytest
import redis.asyncio
from psycopg_pool import ConnectionPool

from cdc.local import LocalSqs
from tests.servers.redis import redis_server
from tests.services.kafka_consumers import EFFECTS, TABLES, apply
from tests.services.queues import Nats, Rabbit, Redis, Sqs, consuming
from tests.waiting import eventually
from walferry import Inbox, Message, TransientError, UsageError
from walferry.inbox import RabbitQueue, RedisStream, SqsQueue

pytestmark = pytest.mark.postgres
MARKS = {
    "nats": pytest.mark.nats,
    "rabbit": pytest.mark.rabbitmq,
    "redis": pytest.mark.redis,
    "sqs": pytest.mark.aws,
}
every_broker = pytest.mark.parametrize(
    "queue",
    [pytest.param(*one[:1], marks=one[1]) for one in MARKS.items()],
    indirect=True,
)
both_forms = pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])


@pytest.fixture(scope="module")
def redis_url():
    with redis_server() as server:
        yield server.url


@pytest.fixture(scope="module")
def sqs():
    with LocalSqs() as server, closing(server.client("sqs")) as client:
        yield client


@pytest.fixture
def queue(request, topic, rabbitmq_version):  # noqa: ARG001 - for the fixture rabbitmq
    if request.param == "nats":
        return Nats(request.getfixturevalue("nats_server").url, topic)
    if request.param == "rabbit":
        return Rabbit(request.getfixturevalue("rabbitmq").url, topic)
    if request.param == "redis":
        return Redis(request.getfixturevalue("redis_url"), topic)
    return Sqs(request.getfixturevalue("sqs"), topic, VisibilityTimeout="600")


@pytest.fixture
def is_async():
    return False


class Shop:
    def __init__(self, database, is_async):
        self.database, self.is_async = database, is_async
        self.inbox = Inbox("billing")

    def running(self, queue, handler=apply, inbox=None, **options):
        arguments = inbox or self.inbox, queue, self.database.dsn, handler
        return consuming(*arguments, is_async=self.is_async, **options)

    async def effects(self, count):
        async def are_enough():
            effects = await self.database.value(EFFECTS)
            return len(effects) >= count and effects

        return await eventually(are_enough, 60)

    def waits_for(self, text):
        return eventually(lambda: text in (self.inbox.status().error or ""), 60)


@pytest.fixture
async def shop(database, is_async):
    await database.execute(TABLES)
    return Shop(database, is_async)


def waiting_at(name):
    def handler(connection, event):
        if event.id == name:
            raise TransientError
        return apply(connection, event)

    return handler


@every_broker
@both_forms
async def test_failure_delays_only_its_key_and_each_attempt_has_the_same_message(
    shop, queue
):
    queue.send("a1", "a2", "b1", "b1", "b2")
    attempts = []

    def handler(connection, event):
        if event.id == "a1":
            attempts.append([getattr(event, one.name) for one in fields(Message)])
            if shop.inbox.status().applied < 2:
                raise KeyError
        return apply(connection, event)

    shop.inbox = Inbox("billing", attempts=1000)
    async with shop.running(queue, handler, batch_size=10, retry_delay_s=0.1):
        assert await shop.effects(4) == ["b1", "b2", "a1", "a2"]

    assert all(one == attempts[0] for one in attempts[1:])
    assert shop.inbox.status().duplicates == 1
    await eventually(lambda: queue.left() == 0)


@pytest.mark.redis
@both_forms
@pytest.mark.parametrize("is_fetched", [False, True])
async def test_redis_entries_of_another_consumer_name_are_not_passed(
    shop, redis_url, topic, is_fetched
):
    queue = Redis(redis_url, f"{topic} it's")
    queue.send("a1")
    with queue.client() as client:
        async with shop.running(queue):
            await shop.effects(1)
            with client.pipeline() as together:
                for name in "a2", "a3":
                    fields = {"cdc.key": "a", "id": name, "type": "Placed"}
                    together.xadd(queue.name, fields)
                # With is_fetched, another instance has asked for the later one.
                for name in ["worker-1", "main"][: 1 + is_fetched]:
                    together.xreadgroup("billing", name, {queue.name: ">"}, 1)
                together.execute()
            await shop.waits_for("worker-1")
            status = shop.inbox.status()
            assert (status.state, status.applied) == ("waiting", 1)

            command = shlex.split(status.reason.partition("redis-cli")[2])[2:]
            client.execute_command(*command, parse_justid=True)

            assert await shop.effects(3) == ["a1", "a2", "a3"]


@pytest.mark.redis
async def test_pruning_that_never_ends_leaves_time_for_retries(shop, redis_url, topic):
    queue, attempts = Redis(redis_url, topic), []
    queue.send("a1")

    def handler(connection, event):
        attempts.append(event.id)
        if len(attempts) == 1:
            raise KeyError
        return apply(connection, event)

    # The next pass is due after a tenth of `keep`.
    keep = timedelta(microseconds=1)
    async with shop.running(queue, handler, keep=keep, retry_delay_s=0.1):
        assert await shop.effects(1) == ["a1"]


@every_broker
@both_forms
async def test_stop_during_an_outage_hands_the_rest_over_in_order(shop, queue):
    names = [f"a{n}" for n in range(250)]
    queue.send(*names)
    successor = Inbox("billing")

    async with shop.running(queue, waiting_at("a25")):
        await shop.waits_for("Transient")
    async with shop.running(queue, inbox=successor, batch_size=50):
        assert await shop.effects(250) == names

    assert successor.status().duplicates == 0  # what was finished was acknowledged
    batches = "SELECT count(DISTINCT xmin::text) FROM effect WHERE n > 25"
    assert await shop.database.value(batches) < 50


@pytest.mark.rabbitmq
@both_forms
@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"x-queue-type": "quorum", "x-single-active-consumer": True},
        pytest.param({"x-queue-type": "quorum"}, marks=pytest.mark.slow),
        pytest.param({"x-single-active-consumer": True}, marks=pytest.mark.slow),
    ],
)
async def test_second_instance_stands_by_on_any_rabbitmq_queue(
    shop, rabbitmq, topic, arguments, caplog
):
    queue, second = Rabbit(rabbitmq.url, topic, arguments), Inbox("billing")
    names = [f"a{n}" for n in range(600)]
    queue.send(*names)
    first = shop.running(queue, waiting_at("a5"))

    await first.__aenter__()
    await shop.waits_for("Transient")
    async with shop.running(queue, inbox=second, batch_size=100):
        await eventually(lambda: "standing by" in caplog.text)
        assert (second.status().applied, second.status().error) == (0, None)
        await first.__aexit__(None, None, None)

        assert await shop.effects(600) == names


@pytest.mark.rabbitmq
@both_forms
async def test_rabbitmq_consumer_that_is_already_waiting_gets_the_rest_in_order(
    shop, rabbitmq, topic
):
    """Cancelling before closing would activate it while earlier messages are held."""
    arguments = {"x-queue-type": "quorum", "x-single-active-consumer": True}
    queue, received = Rabbit(rabbitmq.url, topic, arguments), []
    names = [f"a{n}" for n in range(600)]
    queue.send(*names)

    with queue.channel() as channel:
        async with shop.running(queue, waiting_at("a5")):
            await shop.waits_for("Transient")
            channel.basic_consume(
                topic, lambda *one: received.append(one[2].message_id)
            )
        await eventually(
            lambda: channel.connection.process_data_events() or len(received) >= 595
        )

    assert received == names[5:]


@pytest.mark.rabbitmq
async def test_rabbitmq_keeps_the_order_when_the_batch_size_changes(
    shop, rabbitmq, topic
):
    """A quorum queue puts returned messages behind those that were returned earlier."""
    queue, names = Rabbit(rabbitmq.url, topic), [f"a{n}" for n in range(700)]
    queue.send(*names)

    for batch_size in 1000, 1:
        shop.inbox = Inbox("billing")
        async with shop.running(queue, waiting_at("a0"), batch_size=batch_size):
            await shop.waits_for("Transient")

    async with shop.running(queue, batch_size=100):
        assert await shop.effects(700) == names


@pytest.mark.rabbitmq
@both_forms
async def test_rabbitmq_consumer_waits_for_its_queue_and_tries_each_host(
    shop, rabbitmq, topic, proxy
):
    queue, listed = Rabbit(rabbitmq.url, topic), Rabbit(rabbitmq.url, topic)
    down = await proxy("127.0.0.1", urlsplit(rabbitmq.url).port)
    await down.cut()
    listed.url = rabbitmq.url.replace("@", f"@{down.address},")

    async with shop.running(listed):
        queue.send("a1")
        await shop.effects(1)
        with queue.channel() as channel:
            channel.queue_delete(topic)
        await shop.waits_for("NOT_FOUND")
        Rabbit(rabbitmq.url, topic).send("a2")

        assert await shop.effects(2) == ["a1", "a2"]
        assert shop.inbox.status().error is None


@pytest.mark.rabbitmq
@both_forms
async def test_wrong_rabbitmq_password_is_named_but_not_shown(
    shop, rabbitmq, topic, caplog
):
    queue = Rabbit(rabbitmq.url, topic)
    queue.url = "amqp://shop:hunter2@" + rabbitmq.url.partition("@")[2]

    async with shop.running(queue):
        await shop.waits_for("ACCESS_REFUSED")
        shown = shop.inbox.status().error + caplog.text

    assert "hunter2" not in shown + repr(RabbitQueue(queue.url, topic))


@pytest.mark.rabbitmq
async def test_rabbitmq_stream_is_refused(shop, rabbitmq, topic):
    queue = Rabbit(rabbitmq.url, topic, {"x-queue-type": "stream"})

    with pytest.raises(UsageError, match="stream"):
        async with shop.running(queue) as task:
            await eventually(lambda: queue.send("a1") or task.done())


@pytest.mark.redis
@both_forms
@pytest.mark.parametrize(
    "options", [{"protocol": 2}, {"protocol": 3, "decode_responses": True}]
)
async def test_redis_consumer_takes_over_pending_entries_and_recreates_its_group(
    shop, redis_url, topic, options
):
    queue = Redis(redis_url, topic, **options)
    queue.send("trimmed1", "a1", "a2", value=b"\xff")
    with queue.client() as client:
        client.xgroup_create(topic, "billing", "0")
        client.xreadgroup("billing", "main", {topic: ">"}, 2)
        client.xtrim(topic, 2, approximate=False)

        async with shop.running(queue):
            assert await shop.effects(2) == ["a1", "a2"]
            client.delete(topic)
            await shop.waits_for("does not exist")
            queue.send("a3")

            assert await shop.effects(3) == ["a1", "a2", "a3"]
    assert queue.left() == 0


@pytest.mark.redis
async def test_redis_consumer_reports_the_server_s_error_until_it_is_granted_access(
    shop, redis_url, topic
):
    queue, restricted = Redis(redis_url, topic), Redis(redis_url, topic)
    restricted.url = redis_url.replace("//", f"//{topic}:secret@")
    queue.send("a1")
    with queue.client() as client:
        allow = partial(client.execute_command, "ACL", "SETUSER", topic)
        allow("on", ">secret", f"~{topic}", "+@connection")

        async with shop.running(restricted):
            await shop.waits_for("xinfo")
            allow("+@stream")

            assert await shop.effects(1) == ["a1"]


@pytest.mark.aws
@pytest.mark.slow
@both_forms
async def test_outage_beyond_the_visibility_timeout_sends_nothing_to_dead_letters(
    shop, sqs, topic
):
    queue, dead = Sqs(sqs, topic, VisibilityTimeout="3"), Sqs(sqs, f"{topic}-dead")
    calls = []

    def handler(connection, event):
        calls.append(time.monotonic())
        if calls[-1] < calls[0] + 8:
            raise TransientError
        return apply(connection, event)

    running, other = partial(shop.running, queue, handler), Inbox("billing")
    async with running(), running(other):
        for inbox in shop.inbox, other:
            await eventually(lambda inbox=inbox: inbox.status().state == "consuming")
        queue.redrive(dead, 1)  # which run() refuses at its start
        queue.send("a1", "a2")
        assert await shop.effects(2) == ["a1", "a2"]

    assert (queue.left(), dead.left()) == (0, 0)


@pytest.mark.aws
@pytest.mark.parametrize("count", [9, "3"])
async def test_low_max_receive_count_is_refused(shop, sqs, topic, count):
    queue = Sqs(sqs, topic)
    queue.redrive(Sqs(sqs, f"{topic}-dead"), count)
    queue.send("a1")

    with pytest.raises(UsageError, match="maxReceiveCount"):
        async with shop.running(queue) as task:
            await asyncio.wait([task], timeout=10)

    assert shop.inbox.status().applied == 0


@pytest.mark.parametrize(
    "broker", [pytest.param(one, marks=MARKS[one]) for one in ("rabbit", "sqs")]
)
@pytest.mark.usefixtures("rabbitmq_version")
async def test_crash_loop_loses_nothing_to_the_delivery_limit(
    shop, request, topic, broker
):
    if broker == "rabbit":
        arguments = {"x-queue-type": "quorum", "x-delivery-limit": 5}
        queue = Rabbit(request.getfixturevalue("rabbitmq").url, topic, arguments)
    else:
        queue = Sqs(sqs := request.getfixturevalue("sqs"), topic)
        queue.redrive(Sqs(sqs, f"{topic}-dead"), 10)
    names = [f"a{number}" for number in range(8)]
    queue.send(*names)

    for _ in range(14):
        with pytest.raises(UsageError, match="commit"):
            async with shop.running(queue, lambda db, _: db.execute("COMMIT")) as task:
                await asyncio.wait([task], timeout=30)

    async with shop.running(queue, batch_size=5):
        assert await shop.effects(len(names)) == names


@pytest.mark.aws
async def test_standard_sqs_queue_is_named_as_unordered(shop, sqs, topic, caplog):
    queue = Sqs(sqs, topic)
    queue.url = sqs.create_queue(QueueName=topic)["QueueUrl"]

    async with shop.running(queue):
        await eventually(lambda: "FIFO" in caplog.text)


@pytest.mark.aws
async def test_call_that_cannot_work_is_refused_before_any_request(database, sqs):
    pool = ConnectionPool(database.dsn, open=False)
    mistakes = {
        "amqp://user": RabbitQueue("amqp://shop:pa/ss@127.0.0.1", "billing"),
        "redis.Redis": RedisStream(redis.asyncio.Redis(host="127.0.0.1", port=1), "a"),
        "get_queue_url": SqsQueue(sqs, "orders.fifo"),
        "RedisStream": redis.Redis(host="127.0.0.1", port=1),
    }

    for remedy, source in mistakes.items():
        with pytest.raises(UsageError, match=remedy):
            await asyncio.to_thread(Inbox("billing").run, source, pool, apply)


@pytest.mark.redis
async def test_backlog_of_busy_keys_stays_in_the_broker(shop, redis_url, topic):
    """Afterwards, the events are applied in batches again, and not from the table."""
    queue, broken = Redis(redis_url, topic), [True]
    queue.send(*(f"{'abc'[n % 3]}{n}" for n in range(3000)))
    shop.inbox = Inbox("billing", attempts=1000)

    def handler(connection, event):
        if broken:
            raise ConnectionError
        return apply(connection, event)

    async with shop.running(queue, handler, batch_size=200, retry_delay_s=0.5):
        await eventually(lambda: (shop.inbox.status().retrying or 0) >= 500)
        failures = shop.inbox.status().failures
        await eventually(lambda: shop.inbox.status().failures >= failures + 9)
        status = shop.inbox.status()
        assert status.retrying < 1500
        assert (status.oldest_stored.event_id, status.oldest_parked) == ("a0", None)
        broken.clear()
        await shop.effects(3000)

    count = "SELECT count(DISTINCT xmin::text) FROM effect"
    assert await shop.database.value(count) < 1600


@pytest.mark.redis
async def test_busy_key_that_is_parked_pauses_nothing(shop, redis_url, topic, caplog):
    queue = Redis(redis_url, topic)
    queue.send("a0", value=b"invalid")
    queue.send(*(f"a{n}" for n in range(1, 1200)), "b1")

    async with shop.running(queue, batch_size=200):
        assert await shop.effects(1) == ["b1"]

    assert "slowing down" not in caplog.text
