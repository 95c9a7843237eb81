"""A real Prometheus scrapes two consumers that are set up as docs/alerting.md says."""

import asyncio
import re
import sys
import time
from contextlib import ExitStack

import pytest

from cdc.local import PortLease
from cdc.local.ports import LOOPBACK
from cdc.local.processes import Program
from docs.lists import ROOT
from tests.guides import blocks
from tests.ordinary.prometheus import Prometheus
from tests.servers.redis import redis_server
from tests.services.queues import Redis
from tests.waiting import eventually
from walferry import Inbox

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.redis,
    pytest.mark.slow,
    pytest.mark.timeout(600),
]

SPEEDUP = 20
PATIENCE_S = 120
CONSUMING = 'walferry_inbox_state{state="consuming",source="orders"}'
# Without this step of the manual, a consumer waits for the first event, and pages.
CREATE_STREAM = re.findall(
    "`(XGROUP .*?)`", (ROOT / "docs/alerting.md").read_text("utf-8")
)[0].replace("outbox.event.order", "orders")
PROGRAM = """
import sys

import redis
from psycopg_pool import ConnectionPool

from walferry import Inbox, PermanentError
from walferry.inbox import RedisStream

def bill(connection, event):
    if event.value == b"invalid":
        raise PermanentError("invalid")

inbox = Inbox("billing")
{registration}
with ConnectionPool(sys.argv[1], min_size=1, open=True) as pool:
    inbox.run(RedisStream(redis.from_url(sys.argv[2]), "orders"), pool, bill)
"""


class Service:
    """The instances of a consumer, and the Prometheus that watches them."""

    def __init__(self, stack, folder, dsn):
        self._stack, self._folder, self._dsn = stack, folder, dsn
        self.redis = stack.enter_context(redis_server())
        self.stream = Redis(self.redis.url, "orders")
        self.ports = [stack.enter_context(PortLease()).port for _ in range(2)]
        self.prometheus = stack.enter_context(Prometheus(self.ports, SPEEDUP))
        self.instances = {}

    def start(self, port):
        (registration,) = blocks("docs/alerting.md", "python")
        registration = registration.replace("8001", f"{port}, {LOOPBACK!r}")
        text = PROGRAM.format(registration=registration)
        argv = [sys.executable, "-c", text, self._dsn, self.redis.url]
        program = Program(argv, log=self._folder / f"{port}.log", cwd=self._folder)
        self._stack.callback(program.kill)
        self.instances[port] = program

    async def shows(self, expression):
        await eventually(
            lambda: self.prometheus.query(expression), PATIENCE_S, what=expression
        )

    async def fires(self, alert):
        await self.shows(f'ALERTS{{alertname="{alert}",alertstate="firing"}}')

    async def is_calm(self):
        await self.shows(
            f'sum({CONSUMING}) == 2 unless on () ALERTS{{consumer="billing"}}'
        )


@pytest.fixture
async def service(source_of, tmp_path):
    database = await source_of()
    await database.execute(Inbox.create_table())
    with ExitStack() as stack:
        service = Service(stack, tmp_path, database.dsn)
        with service.stream.client() as client:
            client.execute_command(*CREATE_STREAM.split())
        for port in service.ports:
            service.start(port)
        await service.is_calm()
        yield service


async def test_instances_page_when_both_stand_still_or_are_killed(service):
    began, pages = time.time(), 'consumer="billing",alertstate="firing"'
    for port in service.ports:  # a rolling update
        service.instances[port].kill()
        await service.shows(f"count({CONSUMING}) == 1")
        service.start(port)
        await service.is_calm()
    assert not await service.prometheus.alerts(pages, since=began)

    await asyncio.to_thread(service.redis.stop)
    await service.fires("WalferryNotConsuming")
    await service.shows('sum(walferry_inbox_state{state="waiting"}) == 2')
    await asyncio.to_thread(service.redis.start)
    service.stream.send("a2")
    await service.is_calm()

    for instance in service.instances.values():
        instance.kill()
    await service.shows("absent(walferry_inbox_state)")
    await service.fires("WalferryNotConsuming")


async def test_stored_event_and_late_effects_warn(service):
    old = {"cdc.key": "b", "cdc.payload": "{}", "cdc.committed": "2020-01-01T00:00:00Z"}
    service.stream.send("c1", value=b"invalid")

    async def warns_of_both():
        with service.stream.client() as client:
            client.xadd("orders", old | {"id": f"b{time.time_ns()}"})
        firing = await service.prometheus.alerts(
            'severity="warning",alertstate="firing"'
        )
        return firing == {"WalferryEventStaysStored", "WalferryEffectsLate"}

    await eventually(warns_of_both, PATIENCE_S)
