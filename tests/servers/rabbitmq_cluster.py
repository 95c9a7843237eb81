"""A RabbitMQ cluster whose nodes can each be killed, frozen, stopped and started."""

import signal
from contextlib import ExitStack, contextmanager

from cdc.local import LocalRabbitmq
from cdc.local.rabbitmq import NEWEST_RABBITMQ


class Node(LocalRabbitmq):
    def __init__(self, first=None, settings=None):
        super().__init__(settings, version=NEWEST_RABBITMQ)
        self._first = first or self
        self.name = f"walferry{self.port}@localhost"
        cookie = self.folder / ".erlang.cookie"
        cookie.touch(0o600)
        cookie.write_text("TESTCLUSTER")

    def freeze(self):
        self._program.send(signal.SIGSTOP)

    def _environment(self):
        # Nodes find each other through one epmd.
        epmd = self._first._leases["names"].port
        return super()._environment() | {"ERL_EPMD_PORT": str(epmd)}


@contextmanager
def rabbitmq_cluster(size=3, settings=None):
    with ExitStack() as stack:
        first = stack.enter_context(Node(None, settings))
        others = [stack.enter_context(Node(first, settings)) for _ in range(size - 1)]
        for node in others:
            node.control("join_cluster", first.name)
        yield [first, *others]
