"""The brokers that concurrent runs share. Each starts when it is first needed."""

import asyncio
import contextlib
from collections import defaultdict

from cdc.local import (
    DEFAULT_KAFKA_VERSION,
    LocalKafka,
    LocalRabbitmq,
    LocalSqs,
    PortLease,
)
from tests.servers.kafka_classes import java_options, make_archive
from tests.servers.proxy import Proxy
from tests.system.waiting import until


class RunProxy(Proxy):
    """Waits for its port: a child that another run forks holds it until its exec."""

    async def restore(self):
        async def listens():
            with contextlib.suppress(OSError):
                await Proxy.restore(self)
                return True

        await until(listens, f"port {self.port} is free")


class ProxiedKafka(LocalKafka):
    """Has a listener for each concurrent run, which advertises that run's proxy."""

    def __init__(self, jobs):
        make_archive(DEFAULT_KAFKA_VERSION)
        super().__init__()
        self._proxies = {f"RUN{number}": PortLease() for number in range(jobs)}
        self._leases |= {name: PortLease() for name in self._proxies}
        self._unused = list(self._proxies)
        self._properties = {
            "listeners": _listeners(self._leases),
            "advertised.listeners": _listeners(self._leases | self._proxies),
            "listener.security.protocol.map": ",".join(
                f"{name}:PLAINTEXT" for name in self._leases
            ),
            "num.network.threads": "1",
            "log.cleaner.backoff.ms": "500",
            # Records expire only when a step says so.
            "log.initial.task.delay.ms": "0",
            "log.retention.check.interval.ms": "86400000",
            "log.cleaner.dedupe.buffer.size": "2000000",
            "log.index.size.max.bytes": "65536",
            "metadata.max.idle.interval.ms": "0",
            "broker.heartbeat.interval.ms": "2000",
            "broker.session.timeout.ms": "120000",
        }

    @contextlib.asynccontextmanager
    async def proxy(self):
        name = self._unused.pop()
        try:
            port = self._proxies[name].port
            async with RunProxy(
                "127.0.0.1", self.port(name), listen_port=port
            ) as proxy:
                yield proxy
        finally:
            self._unused.append(name)

    def close(self):
        super().close()
        for lease in self._proxies.values():
            lease.release()

    def _options(self):
        quick_start = java_options(self.version).split()
        return [*super()._options(), "-XX:TieredStopAtLevel=1", *quick_start]


def _listeners(leases):
    return ",".join(f"{name}://127.0.0.1:{one.port}" for name, one in leases.items())


class Servers(contextlib.ExitStack):
    def __init__(self, jobs):
        super().__init__()
        self.jobs = jobs
        self._started = {}
        self._locks = defaultdict(asyncio.Lock)

    async def kafka(self):
        return await self._server(ProxiedKafka, self.jobs)

    async def rabbitmq(self):
        return await self._server(LocalRabbitmq)

    async def sqs(self):
        return await self._server(LocalSqs)

    async def _server(self, kind, *arguments):
        async with self._locks[kind]:
            if kind not in self._started:
                self._started[kind] = await asyncio.to_thread(
                    lambda: self.enter_context(kind(*arguments))
                )
        return self._started[kind]
