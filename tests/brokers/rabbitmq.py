"""RabbitMQ's queues and streams, with a server that concurrent runs share."""

import contextlib
from urllib.parse import urlsplit

from pamqp import commands

from cdc.local import LocalRabbitmq
from tests.brokers.base import (
    LARGE,
    TIMEOUT_S,
    Broker,
    SharedBroker,
    decoded,
    is_probe,
)
from tests.servers.rabbitmq import QUORUM, Queues, Tail
from tests.servers.rabbitmq_cluster import rabbitmq_cluster
from tests.system.application import SIZE_LIMIT
from tests.system.oracle import Record
from tests.system.waiting import PATIENCE_S


class Rabbitmq(SharedBroker):
    sink = "rabbitmq"
    needs_topics = True
    faults = ("restart_broker", "cut_broker_connections")

    async def open(self, servers):
        server = await servers.shared(LocalRabbitmq)
        await self._connect(server, server.url)
        await self._queues.create_exchange()
        await self._queues.create(self.name, "nothing", arguments={})

    async def _connect(self, server, url):
        self._tail = Tail(server.url, self.name)
        self._queues = await self.enter_async_context(Queues(server.url, self.name))
        delete = commands.Queue.Delete(queue=self.name)
        self.push_async_callback(self._queues.ask, delete)
        address = await self._start_proxy(urlsplit(url).port)
        self.settings |= {
            "CDC_RABBITMQ__URL": f"amqp://guest:guest@{address}",
            "CDC_RABBITMQ__EXCHANGE": self.name,
            "CDC_RABBITMQ__MAX_MESSAGE_BYTES": str(SIZE_LIMIT),
        }

    async def create_topic(self, topic):
        await self._queues.bind(self.name, f"{topic}.*")

    async def accept_large_events(self):
        self.settings["CDC_RABBITMQ__MAX_MESSAGE_BYTES"] = str(LARGE)

    async def subscribe(self, arguments=None):
        await self._tail.start(arguments or {})
        self.push_async_callback(self._tail.aclose)

    async def has_probe(self, number):
        return any(is_probe(one, number) for one in self._tail.received)

    async def records(self):
        await self._tail.catch_up(PATIENCE_S)
        return [
            Record(
                one.routing_key.partition(".")[0],
                one.key.decode(),
                one.value,
                decoded(one.headers),
            )
            for one in self._tail.received
        ]

    @staticmethod
    def new_server(version):
        return _PunctualRabbitmq({"consumer_timeout": str(TIMEOUT_S * 1000)}, version)

    async def _open_queues(self):
        await self._declare(
            self._server.url, await self._start_proxy(self._server.port)
        )

    async def _declare(self, url, consumers_hosts):
        exchange = self._sources[0]
        arguments = QUORUM | {"x-single-active-consumer": True, "x-delivery-limit": 999}
        async with Queues(url, exchange) as queues:
            await queues.create_exchange()
            for queue, source in zip(self.queues, self._sources, strict=True):
                await queues.create(queue, f"{source}.*", arguments)
        self.settings |= {
            "CDC_RABBITMQ__URL": url,
            "CDC_RABBITMQ__EXCHANGE": exchange,
        }
        # A frozen consumer keeps the queue until its heartbeats are missed, because it
        # never confirms that consumer_timeout has closed its channel.
        self.address = f"amqp://guest:guest@{consumers_hosts}/?heartbeat={TIMEOUT_S}"

    async def purge(self, queue):
        url = self.settings["CDC_RABBITMQ__URL"]
        async with Queues(url, self._sources[0]) as queues:
            await queues.ask(commands.Queue.Purge(queue=queue))


class Stream(Rabbitmq):
    create_topic = Broker.create_topic
    needs_topics, faults = False, ()
    short_limits = ("CDC_RABBITMQ__DELIVERY_TIMEOUT_S",)

    async def stored_position(self, _database):
        """It resends nothing."""

    async def open(self, servers):
        server = await servers.shared(LocalRabbitmq)
        await self._connect(server, server.stream_url)
        self.settings["CDC_RABBITMQ__STREAM"] = "true"

    async def subscribe(self):
        await super().subscribe({"x-stream-offset": "first"})


class RabbitmqCluster(Rabbitmq):
    """Three nodes. The first leads the queues, and every client tries it first."""

    weight = 0
    faults = ("lose_node",)

    @staticmethod
    def new_server(_version):
        return rabbitmq_cluster()

    async def _open_queues(self):
        hosts = ",".join(f"127.0.0.1:{node.port}" for node in self._server)
        await self._declare(f"amqp://guest:guest@{hosts}", hosts)

    @contextlib.asynccontextmanager
    async def node_down(self, _chance):
        await self._shared.together(self._server[0].kill)
        try:
            yield
        finally:
            await self._shared.together(self._server[0].start)


class _PunctualRabbitmq(LocalRabbitmq):
    """Checks ``consumer_timeout`` twice a second, instead of once a minute."""

    def _environment(self):
        environment = super()._environment()
        option = " -rabbit channel_tick_interval 500"
        environment["RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS"] += option
        return environment
