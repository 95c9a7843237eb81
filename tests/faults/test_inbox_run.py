"""Two consumers apply each valid event once and in order, whatever fails around them.

The seed chooses the events, the order of the faults and their victims.
"""

import asyncio
import json
import random
import signal
import subprocess
import sys
from collections import defaultdict

import pytest
from aiokafka import AIOKafkaProducer

from tests.servers.kafka import Topics
from tests.services import kafka_consumers
from tests.services.kafka_consumers import CLIENTS, TABLES, send
from tests.waiting import eventually
from walferry import Inbox

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.kafka,
    pytest.mark.faults,
    pytest.mark.timeout(900),
]

FAULTS = ("kill", "freeze", "redeploy", "crash_database", "crash_broker", "outage")
TOPIC = "orders"
PATIENCE_S = 120


class System:
    def __init__(self, seed, postgres, database, broker, consumers):
        self.chance = random.Random(seed)  # noqa: S311 - faults, not secrets
        self.postgres, self.database, self.broker = postgres, database, broker
        self.consumers, self.processes = consumers, {}
        self.expected, self.poisoned = defaultdict(list), 0

    def start(self, number):
        client, batch_size = self.consumers[number]
        options = json.dumps({"batch_size": batch_size, "retry_delay_s": 0.01})
        where = self.broker.bootstrap_servers, TOPIC, self.database.dsn
        command = [
            sys.executable,
            "-m",
            kafka_consumers.__name__,
            client,
            *where,
            options,
        ]
        self.processes[number] = subprocess.Popen(command)

    async def end(self, number, how):
        process = self.processes[number]
        assert process.poll() is None, "a consumer has exited by itself"
        process.send_signal(how)
        return await asyncio.to_thread(process.wait, PATIENCE_S)

    async def produce(self):
        """Send valid events, among them duplicates, other types and poison."""
        async with AIOKafkaProducer(
            bootstrap_servers=self.broker.bootstrap_servers, enable_idempotence=True
        ) as producer:
            sent = [await producer.send(TOPIC, b"no id", b"a")]
            for _ in range(300):
                key, draw = self.chance.choice("abcdefghijkl"), self.chance.random()
                names = self.expected[key]
                names.append(f"{key}{len(names)}")
                sent.append(await send(producer, TOPIC, names[-1]))
                if draw < 0.05:
                    sent.append(await send(producer, TOPIC, self.chance.choice(names)))
                elif draw < 0.1:
                    sent.append(await send(producer, TOPIC, key, kind="Other"))
                elif draw < 0.11:
                    self.poisoned += 1
                    value = self.chance.choice([b"bug", b"invalid"])
                    sent.append(await send(producer, TOPIC, f"{self.poisoned}x", value))
            self.poisoned += 1
            await asyncio.gather(*sent)

    async def until(self, table, least):
        async def has_rows():
            for process in self.processes.values():
                if process.poll() is not None:
                    pytest.fail(f"a consumer has exited with {process.returncode}")
            assert await self.database.value(f"SELECT count(*) FROM {table}") >= least
            return True

        await eventually(has_rows, PATIENCE_S, what=f"{least} rows in {table}")

    @property
    def total(self):
        return sum(map(len, self.expected.values()))

    async def suffer(self, fault):
        """Inject a fault while the consumers are at work."""
        before = self.total
        await self.produce()
        await self.until("effect", before + 1)
        await getattr(self, fault)(self.chance.randrange(2))

    async def kill(self, victim):
        await self.end(victim, signal.SIGKILL)
        self.start(victim)

    async def redeploy(self, victim):
        # A process that is still starting has no handler yet.
        assert await self.end(victim, signal.SIGTERM) in {0, -signal.SIGTERM}
        self.start(victim)

    async def freeze(self, victim):
        """The other consumer takes over, and then the victim continues its records."""
        self.processes[victim].send_signal(signal.SIGSTOP)
        await self.produce()
        await self.until("effect", self.total)
        self.processes[victim].send_signal(signal.SIGCONT)

    async def crash_database(self, _victim):
        await self.database.disconnect()
        await asyncio.to_thread(self.postgres.stop, "immediate")
        await self.produce()
        await asyncio.to_thread(self.postgres.start)

    async def crash_broker(self, _victim):
        await asyncio.to_thread(self.broker.kill)
        await asyncio.to_thread(self.broker.start)

    async def outage(self, _victim):
        """A dependency of the handler fails until events wait behind parked ones."""
        await self.database.execute("INSERT INTO outage DEFAULT VALUES")
        await self.produce()
        await self.until("walferry_inbox_failed WHERE attempts = 0", 20)
        await self.database.execute("DELETE FROM outage")


def slow(seed, clients, batch_sizes):
    return pytest.param(seed, clients, batch_sizes, 2, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("seed", "clients", "batch_sizes", "rounds"),
    [
        (1, CLIENTS, (20, 1), 1),
        slow(2, CLIENTS[:1] * 2, (1, 1)),
        slow(3, CLIENTS[:1] * 2, (20, 100)),
        slow(4, CLIENTS[1:] * 2, (1, 1)),
        slow(5, CLIENTS[1:] * 2, (20, 100)),
    ],
)
async def test_each_valid_event_has_its_effect_once_and_in_order(
    private_postgres, private_kafka, source_of, *, seed, clients, batch_sizes, rounds
):
    # As the manual advises: this releases the locks of a frozen consumer.
    postgres = private_postgres(settings={"idle_in_transaction_session_timeout": "8s"})
    database = await source_of(server=postgres)
    await database.execute(f"{Inbox.create_table()}; {TABLES}")
    broker = await asyncio.to_thread(private_kafka)
    consumers = list(zip(clients, batch_sizes, strict=True))
    system = System(seed, postgres, database, broker, consumers)

    try:
        system.start(0)
        system.start(1)
        async with Topics(broker.bootstrap_servers, "unused") as topics:
            await topics.create(TOPIC, partitions=4)
        for fault in system.chance.sample(FAULTS * rounds, len(FAULTS) * rounds):
            await system.suffer(fault)
        await system.produce()
        await system.until("effect", system.total)
        await system.until("walferry_inbox_failed WHERE is_parked", system.poisoned)
    finally:
        for process in system.processes.values():
            process.kill()
            process.wait()

    rows = await database.fetch(
        "SELECT key, array_agg(id ORDER BY n) AS ids FROM effect GROUP BY key"
    )
    assert {row["key"]: row["ids"] for row in rows} == system.expected
    poison = "SELECT count(*) FROM walferry_inbox_failed WHERE value <> '{}'"
    assert await database.value(poison) == system.poisoned
