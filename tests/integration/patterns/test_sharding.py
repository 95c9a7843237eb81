"""The steps of examples/sharding neither lose, repeat nor reorder events."""

import asyncio
import json
import re
import shlex
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import cycle, islice

import pytest
from aiohttp import web

from tests.guides import blocks
from tests.relays.harness import Relay
from tests.servers.postgres import connect
from tests.servers.receiver import Receiver
from tests.services.patterns import KafkaRelay, returns, traffic
from tests.waiting import eventually
from walferry import emit

pytestmark = pytest.mark.postgres

PAGE = "examples/sharding/README.md"
LIMIT, PUBLICATIONS, SWITCH, HAS_FINISHED, DELETE = blocks(PAGE, "sql")
(INIT,) = blocks(PAGE, "sh")
KEYS = [f"order-{number}" for number in range(12)]
ROWS = "SELECT count(*) FROM outbox"


class Monitor(Receiver):
    """A heartbeat monitor, which records the paths of the checks that are requested."""

    async def _handle(self, request):
        self.requests.append(request.path)
        return web.Response()


class Shop:
    """Writes events that count up for each key, and follows the page's steps."""

    def __init__(self, first, topics, processes, monitor):
        self.first, self.database, self.monitor = first, first.source, monitor
        self._topics, self._processes = topics, processes
        self._keys = cycle(KEYS)

    async def write_several(self, connection):
        """Write a transaction that spans relays, whose events then share positions."""
        for key in sorted(islice(self._keys, 5)):
            await self.write(connection, key)

    async def write(self, connection, key):
        cursor = await connection.execute(
            "INSERT INTO orders VALUES (%s, 1) ON CONFLICT (id)"
            " DO UPDATE SET version = orders.version + 1 RETURNING version",
            [key],
        )
        await emit(connection, "order", key, "Changed", await cursor.fetchone())

    async def psql(self, script):
        """Run statements one at a time; return the last value that they select."""
        value = None
        async with await connect(self.database.dsn) as connection:
            for statement in script.split(";")[:-1]:
                cursor = await connection.execute(statement.encode())
                if cursor.description:
                    (value,) = (await cursor.fetchone()).values()
        return value

    async def start(self, relays):
        started = [
            await self._processes.enter_async_context(one.process()) for one in relays
        ]
        for process in started:
            await process.streaming()
        return started

    async def prepare(self, generation, count):
        """Follow steps 2 and 3, and return the new relays."""
        script = ";".join(PUBLICATIONS.split(";")[:count]) + ";"
        script = script.replace("generation = 2", f"generation = {generation}")
        script = script.replace("gen2", f"gen{generation}")
        await self.psql(script.replace("% 3", f"% {count}"))
        relays = []
        for number in range(count):
            text = INIT.replace("gen2_0", f"gen{generation}_{number}")
            text = text.replace("https://monitor.example", self.monitor.url)
            own = dict(re.findall(r"(\w+)=(\S+)", text))
            assert own["CDC_ALARMS__HEARTBEAT"].startswith(self.monitor.url)
            command = shlex.split(text.splitlines()[-1])
            relays.append(replace(self.first, overrides=self.first.overrides | own))
            await relays[-1].succeeds(*command[1:])
        return relays

    async def switch(self, generation):
        """Follow step 4, while a transaction has an old row that is not committed."""
        script = SWITCH.replace("DEFAULT 2", f"DEFAULT {generation}")
        async with await connect(self.database.dsn) as writer, writer.transaction():
            await self.write(writer, "slow")
            switching = asyncio.create_task(self.psql(script))
            await returns(
                self.database,
                "SELECT count(*) FROM pg_locks"
                " WHERE mode = 'AccessExclusiveLock' AND relation = 'outbox'::regclass",
                1,
            )
        lsn = await switching
        connection = await self.database.open()
        async with connection.transaction():
            await self.write(connection, "slow")
        return lsn

    async def have_finished(self, relays, lsn):
        rows = await self.database.fetch(re.sub(r"0/\w+", lsn, HAS_FINISHED))
        finished = {row["slot_name"] for row in rows if row["has_finished"]}
        return {relay.settings()["CDC_SLOT__NAME"] for relay in relays} <= finished

    async def wait_for(self, relays, lsn):
        """Follow step 5."""
        await eventually(lambda: self.have_finished(relays, lsn))

    async def assert_published_once_and_in_order(self):
        rows = await self.database.fetch("SELECT * FROM orders")
        written = {row["id"]: list(range(1, row["version"] + 1)) for row in rows}
        topic = f"{self.first.prefix}.order"
        await self._topics.read(topic, sum(map(len, written.values())))
        published = defaultdict(list)
        records = await self._topics.read_to_end(topic)
        for record in records:
            published[record.key.decode()].append(json.loads(record.value)["version"])
        assert published == written
        return records


@pytest.fixture
async def shop(source_of, private_postgres, kafka, topics, topic):
    """Slot names belong to a whole server, so the page's need a private one."""
    database = await source_of(server=private_postgres())
    await database.execute("CREATE TABLE orders (id text PRIMARY KEY, version int)")
    await topics.create(f"{topic}.order", partitions=3)
    first = KafkaRelay(source=database, servers=kafka.bootstrap_servers, prefix=topic)
    await first.succeeds("init", "--yes")
    async with Monitor().listening() as monitor, AsyncExitStack() as processes:
        yield Shop(first, topics, processes, monitor)


async def split(shop):
    """Go from one relay to three; return these, and the processes of all four."""
    (old,) = await shop.start([shop.first])
    assert await old.stop() == 0
    await shop.psql(LIMIT)
    await shop.first.succeeds("recover", "--yes")
    (old,) = await shop.start([shop.first])
    relays = await shop.prepare(2, 3)
    await shop.wait_for([shop.first], await shop.switch(2))
    return relays, [old, *await shop.start(relays)]


async def verified(relay):
    """Wait for a clean audit, and return the number of rows that it has checked."""

    async def audit():
        printed = await relay.succeeds("audit")
        return re.search(r"Result: clean; ([\d,]+) verified", printed)

    return int((await eventually(audit))[1].replace(",", ""))


async def prunes(relay, expected):
    async def is_pruned():
        printed = await relay.output(
            "prune", "--keep", "1s", "--yes", CDC_RETENTION__BATCH_ROWS="5000"
        )
        assert await relay.source.value(ROWS) == expected, printed
        return True

    await eventually(is_pruned)


@pytest.mark.kafka
@pytest.mark.slow
async def test_three_relays_recover_audit_and_prune(shop):
    database = shop.database
    async with traffic(database, shop.write_several, writers=2):
        relays, (old, lost, *_) = await split(shop)
        await lost.kill()
        slot = "FROM pg_replication_slots WHERE slot_name = 'gen2_0'"
        await returns(database, f"SELECT active {slot}", expected=False)
        await database.execute(f"SELECT pg_drop_replication_slot(slot_name) {slot}")
        recovered = await relays[0].succeeds("recover", "--yes")
        assert re.search(r"Recovered: [1-9]", recovered)
        await shop.start(relays[:1])
    await shop.assert_published_once_and_in_order()
    checks = {"/gen2_0", "/gen2_1", "/gen2_2"}
    await eventually(lambda: set(shop.monitor.requests) == checks, 90)

    shares = [await verified(relay) for relay in (shop.first, *relays)]
    left = await database.value(ROWS)
    assert sum(shares) == left
    assert all(shares)
    for relay, share in zip(relays, shares[1:], strict=True):
        left -= share
        await prunes(relay, left)

    assert await old.stop() == 0
    await shop.first.succeeds("destroy", "--yes")
    await shop.psql(DELETE)
    assert await database.value(ROWS) == 0
    slots = (
        "SELECT array_agg(slot_name::text ORDER BY slot_name) FROM pg_replication_slots"
    )
    assert await database.value(slots) == ["gen2_0", "gen2_1", "gen2_2"]


@pytest.mark.kafka
@pytest.mark.slow
async def test_three_relays_become_two_while_one_has_a_backlog(shop):
    database = shop.database
    async with traffic(database, shop.write_several, writers=2):
        old, (_, crashed, *_) = await split(shop)
        # `cdc init` now creates outbox_delayed, with the present generation as default.
        shop.first.overrides["CDC_OUTBOX__DELAYED"] = "true"
        await crashed.kill()
        new = await shop.prepare(3, 2)
        await database.execute(
            "INSERT INTO outbox_delayed"
            " (aggregatetype, aggregateid, type, payload, due_at)"
            " VALUES ('order', 'late', 'Changed', '{\"version\": 1}', now());"
            " INSERT INTO orders VALUES ('late', 1)"
        )
        lsn = await shop.switch(3)
        await shop.wait_for(old[1:], lsn)
        assert not await shop.have_finished(old, lsn)
        await shop.start(old[:1])
        await shop.wait_for(old, lsn)
        await shop.start(new)

    records = await shop.assert_published_once_and_in_order()
    headers = [dict(record.headers) for record in records]
    ends = Counter(one["cdc.xid"] for one in headers if "cdc.last" in one)
    assert max(ends.values()) > 1, "each relay marks the end of its own share"
    late = "SELECT generation FROM outbox WHERE aggregateid = 'late'"
    assert await database.value(late) == 3


async def test_first_step_repeats_no_old_event_in_a_sink_without_read_back(source_of):
    database = await source_of()
    async with Receiver().listening() as receiver:
        settings = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}
        relay = Relay(source=database, overrides=settings)
        await relay.succeeds("init", "--yes")
        async with relay.process(CDC_STATUS_INTERVAL_S="0.2") as process:
            await process.streaming()
            old = await database.insert_event()

            async def is_behind_the_horizon():
                await database.execute("SELECT pg_current_xact_id()")
                printed = await relay.succeeds("prune", "--keep", "1s", "--dry-run")
                return "outbox: 1 row" in printed

            await eventually(is_behind_the_horizon)
            assert await process.stop() == 0
        backlog = await database.insert_event()

        await database.execute(LIMIT)
        await relay.succeeds("recover", "--yes")
        assert receiver.ids == [old, backlog]

        await relay.succeeds("recover", "--yes")
        assert receiver.ids == [old, backlog]
