"""run() keeps consuming, in order, when RabbitMQ or Redis is in trouble."""

import asyncio
import logging
import ssl
import struct
import threading
from contextlib import asynccontextmanager, suppress
from urllib.parse import urlsplit

import pika
import pytest
from psycopg_pool import ConnectionPool

from cdc.local import PortLease
from tests.integration.walferry.test_inbox_queues import Shop, waiting_at
from tests.servers.certificates import make_certificate
from tests.servers.redis import redis_server
from tests.services.kafka_consumers import TABLES, apply
from tests.services.queues import Rabbit, Redis
from tests.waiting import eventually
from walferry import Inbox, UsageError
from walferry.inbox import RabbitQueue

pytestmark = pytest.mark.postgres
both_forms = pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
SINGLE = {"x-queue-type": "quorum", "x-single-active-consumer": True}
PLACED = {"type": "Placed"}
LIBRARIES = ("walferry", "pika", "aio_pika", "aiormq")
CONSUME_OK = struct.pack(">HH", 60, 21)


@pytest.fixture
async def shop(database, is_async):
    await database.execute(TABLES)
    return Shop(database, is_async)


class Front:
    """A proxy for RabbitMQ that can terminate TLS, and cancel a subscription."""

    def __init__(self, url):
        self._port = urlsplit(url).port
        self._subscriptions = []
        self._tasks = set()

    @asynccontextmanager
    async def listening(self, tls=None):
        def accept(*streams):
            self._tasks.add(asyncio.create_task(self._serve(*streams)))

        server = await asyncio.start_server(accept, "127.0.0.1", 0, ssl=tls)
        try:
            port = server.sockets[0].getsockname()[1]
            yield f"{'amqps' if tls else 'amqp'}://guest:guest@127.0.0.1:{port}"
        finally:
            server.close()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def cancel_subscription(self):
        client, channel, tag = self._subscriptions[-1]
        notice = pika.spec.Basic.Cancel(tag, nowait=True)
        client.write(pika.frame.Method(channel, notice).marshal())

    async def _serve(self, from_client, client):
        from_broker, broker = await asyncio.open_connection("127.0.0.1", self._port)
        try:
            async with asyncio.TaskGroup() as pumps:
                pumps.create_task(self._copy_frames(from_broker, client))
                while data := await from_client.read(65536):
                    broker.write(data)
                broker.close()
        finally:
            client.transport.abort()
            broker.transport.abort()

    async def _copy_frames(self, from_broker, client):
        with suppress(asyncio.IncompleteReadError):
            while head := await from_broker.readexactly(7):
                kind, channel, size = struct.unpack(">BHI", head)
                rest = await from_broker.readexactly(size + 1)
                if kind == 1 and rest.startswith(CONSUME_OK):
                    self._subscriptions.append((client, channel, rest[5:-1].decode()))
                client.write(head + rest)
        client.close()


@pytest.mark.rabbitmq
@both_forms
async def test_subscription_that_rabbitmq_cancels_is_renewed(shop, rabbitmq, topic):
    """RabbitMQ 4.3 does so after consumer_timeout, and still counts the consumer."""
    queue, listed = (
        Rabbit(rabbitmq.url, topic, SINGLE),
        Rabbit(rabbitmq.url, topic, SINGLE),
    )
    names, front = [f"a{n}" for n in range(20)], Front(rabbitmq.url)
    queue.send(*names[:10])

    async with front.listening() as listed.url, shop.running(listed):
        await shop.effects(10)
        front.cancel_subscription()
        await asyncio.to_thread(queue.send, *names[10:])

        assert await shop.effects(20) == names


@pytest.mark.rabbitmq
@both_forms
async def test_rabbitmq_consumer_trusts_a_private_ca(shop, rabbitmq, topic, tmp_path):
    cafile = make_certificate(tmp_path).ca_file
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(cafile, tmp_path / "server.key")
    queue = Rabbit(rabbitmq.url, topic)
    queue.send("a1")

    async with Front(rabbitmq.url).listening(tls) as url:
        queue.url = f"{url}/?heartbeat=30"
        async with shop.running(queue):
            await shop.waits_for("CERTIFICATE_VERIFY_FAILED")
        queue.options = {"cafile": cafile}
        async with shop.running(queue):
            assert await shop.effects(1) == ["a1"]


@pytest.mark.parametrize(
    ("scheme", "name", "remedy"),
    [("amqp", "server.crt", "amqps://"), ("amqps", "missing.crt", "missing.crt")],
)
def test_ca_that_cannot_work_is_refused(tmp_path, scheme, name, remedy):
    make_certificate(tmp_path)
    stop = threading.Event()
    stop.set()
    queue = RabbitQueue(f"{scheme}://127.0.0.1:1", "orders", cafile=tmp_path / name)

    with pytest.raises(UsageError, match=remedy):
        Inbox("billing").run(queue, ConnectionPool(open=False), apply, stop=stop)


@pytest.mark.rabbitmq
@both_forms
async def test_graceful_stop_logs_no_error(shop, rabbitmq, topic, caplog):
    """The last acknowledgement makes the broker deliver into the closing channel."""
    queue = Rabbit(rabbitmq.url, topic, SINGLE)

    for key in "abc":
        with queue.channel() as channel:
            for n in range(700):
                named = pika.BasicProperties(message_id=f"{key}{n}", headers=PLACED)
                channel.basic_publish("", topic, b"{}", named)
        shop.inbox = Inbox("billing")
        async with shop.running(queue):
            await eventually(lambda: shop.inbox.status().applied >= 40, 60)

    errors = [one for one in caplog.records if one.levelno >= logging.ERROR]
    assert not [one for one in errors if one.name.startswith(LIBRARIES)]


@pytest.mark.rabbitmq
@both_forms
async def test_standby_counts_as_consuming_once_the_empty_queue_is_free(
    shop, rabbitmq, topic, caplog
):
    queue = Rabbit(rabbitmq.url, topic)

    with queue.channel() as channel:
        tag = channel.basic_consume(topic, print)
        async with shop.running(queue):
            await eventually(lambda: shop.inbox.status().state == "standing_by")
            await eventually(lambda: "single active consumer" in caplog.text)
            channel.basic_cancel(tag)
            await eventually(lambda: shop.inbox.status().state == "consuming")
            queue.send("a1")

            assert await shop.effects(1) == ["a1"]


@pytest.mark.rabbitmq
@pytest.mark.slow
@both_forms
async def test_standby_does_not_take_a_slow_queue_for_a_free_one(
    shop, private_rabbitmq
):
    """RabbitMQ answers for a busy quorum queue with no messages and no consumers."""
    broker = await asyncio.to_thread(private_rabbitmq)
    queue, second = Rabbit(broker.url, "orders"), Inbox("billing")
    names = [f"a{n}" for n in range(700)]
    queue.send(*names)
    stall = "sys:suspend('%2F_orders'), timer:sleep(4000), sys:resume('%2F_orders')."
    first = shop.running(queue, waiting_at("a5"))

    await first.__aenter__()
    await shop.waits_for("Transient")
    async with shop.running(queue, inbox=second, batch_size=100):
        try:
            await eventually(lambda: second.status().state == "standing_by")
            await asyncio.to_thread(broker.control, "eval", stall)
            await eventually(lambda: second.status().state == "standing_by")
        finally:
            await first.__aexit__(None, None, None)

        assert await shop.effects(700) == names


@pytest.mark.redis
@both_forms
async def test_consumer_follows_a_redis_whose_name_moves_after_the_failover(
    shop, topic, proxy
):
    with redis_server() as old, redis_server() as new, PortLease() as nobody:
        name = await proxy("127.0.0.1", old.port)
        Redis(old.url, topic).send("a1")
        Redis(new.url, topic).send("a1", "a2")

        async with shop.running(Redis(f"redis://{name.address}", topic)):
            await shop.effects(1)
            with Redis(old.url, topic).client() as client:
                client.replicaof("127.0.0.1", nobody.port)
            await shop.waits_for("read only")
            assert shop.inbox.status().state == "waiting"
            name.redirect(new.port)

            assert await shop.effects(2) == ["a1", "a2"]


@pytest.mark.redis
@both_forms
async def test_consumer_starts_on_a_full_redis(shop, topic):
    with redis_server() as server:
        queue = Redis(server.url, topic)
        queue.send("a1", "a2")
        with queue.client() as client:
            client.xgroup_create(topic, "billing", "0")
            client.config_set("maxmemory-policy", "noeviction")
            client.config_set("maxmemory", 1)

        async with shop.running(queue):
            assert await shop.effects(2) == ["a1", "a2"]
        assert queue.left() == 0
