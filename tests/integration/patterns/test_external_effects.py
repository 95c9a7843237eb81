"""The example of docs/external-effects.md charges once, whatever the worker learns."""

import asyncio
import json
import uuid
from itertools import count, islice

import pytest
from aiohttp import web

from tests.guides import blocks
from tests.servers.receiver import Receiver
from tests.services.patterns import (
    Programs,
    blocked,
    example,
    held,
    publish_backlog,
    returns,
)
from tests.waiting import eventually
from walferry import emit

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

FOLDER = "examples/consumers/payments"
TABLE = example(FOLDER, "tables.sql")
OVERDUE, AFTER_RESTORE = blocks("docs/external-effects.md", "sql")
STATES = "SELECT jsonb_object_agg(order_id, state) FROM payment"


class Provider(Receiver):
    """A payment provider with idempotency keys, which declines amounts over 100.

    Attributes:
        faults: by order, what goes wrong with its next request.
        charges: the orders that were charged.

    """

    def __init__(self):
        super().__init__()
        self.faults, self.answers, self.charges = {}, {}, []

    async def _handle(self, request):
        payment, key = await request.json(), request.headers["Idempotency-Key"]
        fault = self.faults.pop(payment["order"], None)
        if key not in self.answers and fault != "down":
            self.answers[key] = 200 if payment["cents"] <= 100 else 402
            self.charges += [payment["order"]] * (self.answers[key] == 200)
        self.requests.append(json.dumps([key, payment]))
        if fault == "silence":
            await asyncio.Event().wait()
        return web.Response(status=500 if fault else self.answers[key])


@pytest.fixture
async def provider():
    async with Provider().listening() as one:
        yield one


@pytest.fixture
async def relay(service):
    relay = await service("order", "payment")
    await relay.source.execute(TABLE)
    return relay


@pytest.fixture
def programs(relay, provider, tmp_path):
    names = ["consumer.py", "worker.py", "resolve.py"]
    programs = Programs(FOLDER, names, tmp_path, relay)
    programs.environment |= {"PAYMENTS_URL": provider.url, "NO_PROXY": "127.0.0.1"}
    return programs


async def place(database, key, cents, *, is_requested=True):
    connection = await database.open()
    async with connection.transaction():
        await emit(connection, "order", key, "OrderPlaced", {"total": cents})
        if is_requested:
            await emit(connection, "order", key, "PaymentRequested", {"cents": cents})


@pytest.fixture
def payments(relay, programs):
    async def order(**amounts):
        await place(relay.source, "earlier", 12, is_requested=False)
        for key, cents in amounts.items():
            await place(relay.source, key, cents)
        async with relay.process(), programs.running("consumer.py"):
            await returns(relay.source, STATES, dict.fromkeys(amounts, "new"))

    return relay.source, programs, order


async def let_pass(database, interval):
    await database.execute(
        "UPDATE payment SET due_at = due_at - %s::interval,"
        " first_sent_at = first_sent_at - %s::interval",
        *(interval, interval),
    )


async def settled(database):
    rows = await database.fetch(
        "SELECT * FROM outbox WHERE type = 'PaymentSettled' ORDER BY aggregateid"
    )
    keys = await database.value("SELECT jsonb_object_agg(order_id, key) FROM payment")
    assert {row["aggregateid"]: row["payload"]["payment"] for row in rows} == keys
    return [(row["aggregateid"], row["payload"]["state"]) for row in rows]


async def test_crash_after_the_charge_does_not_charge_again(payments, provider):
    database, programs, order = payments
    await order(ada=12)

    async with held(database, "outbox"), programs.running("worker.py"):
        await blocked(database)
    assert provider.charges == ["ada"]
    assert await database.value(STATES) == {"ada": "unknown"}

    await let_pass(database, "1 minute")
    async with programs.running("worker.py"):
        await returns(database, STATES, {"ada": "paid"})

    first, second = provider.requests
    assert first == second
    assert provider.charges == ["ada"]
    # As a second worker would, which got the answer too.
    await programs.run("resolve.py", json.loads(first)[0], "paid", code=1)
    assert await settled(database) == [("ada", "paid")]


async def test_unknown_outcome_is_retried_until_the_key_may_expire(payments, provider):
    database, programs, order = payments
    await order(ada=12, bob=12, cy=12, dan=12, eve=500)
    programs.edit("worker.py", "timeout=10", "timeout=2")
    provider.faults = {"ada": "silence", "bob": "error", "cy": "error", "dan": "down"}
    states = dict.fromkeys(provider.faults, "unknown") | {"eve": "declined"}

    async with programs.running("worker.py"), programs.running("worker.py"):
        await eventually(lambda: len(provider.requests) == 5)
        await returns(database, STATES, states)
        provider.faults = {"cy": "error", "dan": "down"}
        await let_pass(database, "16 minutes")
        await eventually(lambda: len(provider.requests) == 9)
        await returns(database, STATES, states | {"ada": "paid", "bob": "paid"})
        keys = {
            row["order_id"]: str(row["key"]) for row in await database.fetch(OVERDUE)
        }
        assert keys.keys() == {"cy", "dan"}

    await programs.run("resolve.py", keys["dan"], "missing", code=1)  # too early
    provider.answers.clear()
    await let_pass(database, "1 day")
    # The worker would take the other payment first, if it still took it at all.
    await programs.run("resolve.py", keys["dan"], "missing")
    async with programs.running("worker.py"):
        await returns(
            database, "SELECT state FROM payment WHERE order_id = 'dan'", "paid"
        )
    await programs.run("resolve.py", keys["cy"], "paid")

    assert sorted(provider.charges) == ["ada", "bob", "cy", "dan"]
    paid = [(name, "paid") for name in sorted(provider.charges)]
    assert await settled(database) == [*paid, ("eve", "declined")]
    assert await database.fetch(OVERDUE) == []


async def test_restored_database_charges_nobody_again(payments, provider):
    database, programs, order = payments
    await order(ada=12)
    await database.execute("CREATE TABLE backup AS TABLE payment")
    async with programs.running("worker.py"):
        await returns(database, STATES, {"ada": "paid"})
    announced = await database.value(
        "DELETE FROM outbox WHERE type = 'PaymentSettled' RETURNING id"
    )
    await database.execute("TRUNCATE payment; INSERT INTO payment TABLE backup")
    await database.execute(
        "INSERT INTO payment (key, order_id, cents) VALUES (%s, 'bob', 12)",
        uuid.uuid4(),
    )
    provider.answers.clear()

    rows = await database.fetch(AFTER_RESTORE)
    keys = {row["order_id"]: str(row["key"]) for row in rows}
    await programs.run("resolve.py", keys["bob"], "missing")
    async with programs.running("worker.py"):
        await returns(database, STATES, {"ada": "unknown", "bob": "paid"})
    await programs.run("resolve.py", keys["ada"], "payed", code=1)
    await programs.run("resolve.py", str(uuid.uuid4()), "paid", code=1)
    await programs.run("resolve.py", keys["ada"], "paid")

    assert provider.charges == ["ada", "bob"]
    assert await settled(database) == [("ada", "paid"), ("bob", "paid")]
    assert await database.value("SELECT count(*) FROM outbox WHERE id = %s", announced)


@pytest.mark.slow
async def test_two_instances_charge_only_what_a_backlog_requests(
    relay, programs, provider, topics
):
    database, numbers = relay.source, count()

    async def write():
        for number in islice(numbers, 30):  # the shop has charged the first 20 itself
            await place(database, f"o{number:02}", 12, is_requested=number >= 20)

    await publish_backlog(relay, write, topics, "order")
    requested = [f"o{number}" for number in range(20, 90)]
    async with (
        relay.process(),
        programs.sharing("consumer.py", database),
        programs.running("worker.py"),
        programs.running("worker.py"),
    ):
        await write()
        await returns(database, STATES, dict.fromkeys(requested, "paid"))

    assert sorted(provider.charges) == requested
    assert await settled(database) == [(order, "paid") for order in requested]
