"""A Kafka cluster whose brokers can each be killed, frozen, stopped and started."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Self
lazy from collections.abc import Mapping

from cdc.local import LocalKafka, PortLease
from cdc.local.kafka import CONTROLLER, PLAIN, _cluster_id
from cdc.local.ports import LOOPBACK
from tests.servers.kafka_network import KafkaNetwork
from tests.servers.kafka_security import PROXIED, addresses

_REPLICATED = (
    "offsets.topic",
    "transaction.state.log",
    "share.coordinator.state.topic",
)
# Three brokers share the machine with everything else.
_SMALL_HEAP = ("-Xms64m", "-Xmx256m")


class Broker(LocalKafka):
    """A cluster node that is both broker and controller."""

    quorum: tuple[dict[str, str], list[str]]

    def freeze(self) -> None:
        """Suspend the process; its connections stay open."""
        self._send(signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume the process."""
        self._send(signal.SIGCONT)

    def _send(self, number: signal.Signals) -> None:
        assert self._program is not None
        self._program.send(number)

    def _options(self) -> list[str]:
        return [*super()._options(), *_SMALL_HEAP]

    def _quorum(self, controller: str) -> tuple[dict[str, str], list[str]]:
        del controller
        return self.quorum


class KafkaCluster:
    """Brokers on loopback, and a proxy network through which relays reach them.

    With three brokers, each partition has three replicas and needs two in sync.

    Args:
        version: the Apache Kafka version.
        size: the number of brokers.

    Attributes:
        brokers: keyed by node id, starting at 1.
        network: an async context manager that the caller has to enter.

    """

    def __init__(self, version: str, *, size: int = 3) -> None:
        self._stack = ExitStack()
        self.brokers: dict[int, Broker] = {}
        routes = {}
        for number in range(1, size + 1):
            advertised = self._stack.enter_context(PortLease()).port
            broker = Broker(version, properties=_replicated(size))
            self._stack.callback(broker.close)
            broker._leases[PROXIED] = PortLease()
            broker._properties |= _listeners(broker, advertised)
            self.brokers[number] = broker
            routes[advertised] = broker.port(PROXIED)
        self.network = KafkaNetwork(routes)

    def __enter__(self) -> Self:
        voters = ",".join(
            f"{number}@{LOOPBACK}:{broker.port(CONTROLLER)}"
            for number, broker in self.brokers.items()
        )
        cluster = ["-t", _cluster_id()]
        for number, broker in self.brokers.items():
            names = {"node.id": str(number), "controller.quorum.voters": voters}
            broker.quorum = names, cluster
        try:
            # Start them in parallel: none is ready until there is a quorum.
            with ThreadPoolExecutor() as pool:
                list(pool.map(Broker.start, self.brokers.values()))
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_exc: object) -> None:
        self._stack.close()

    @property
    def bootstrap_servers(self) -> str:
        """The addresses for clients that bypass the proxy network."""
        return ",".join(broker.bootstrap_servers for broker in self.brokers.values())


def _replicated(size: int) -> Mapping[str, str]:
    factors = {f"{topic}.replication.factor": str(size) for topic in _REPLICATED}
    needed = str(size // 2 + 1)
    return {
        **factors,
        "transaction.state.log.min.isr": needed,
        "min.insync.replicas": needed,
        "replica.lag.time.max.ms": "5000",
        # Elect the preferred leader within a second or two.
        "leader.imbalance.check.interval.seconds": "1",
        "leader.imbalance.per.broker.percentage": "0",
    }


def _listeners(broker: LocalKafka, advertised: int) -> dict[str, str]:
    names = PLAIN, CONTROLLER, PROXIED
    ports = {name: broker.port(name) for name in names}
    told = {PLAIN: ports[PLAIN], PROXIED: advertised}
    return {
        "listeners": addresses(ports),
        "advertised.listeners": addresses(told),
        "listener.security.protocol.map": ",".join(f"{it}:PLAINTEXT" for it in names),
    }
