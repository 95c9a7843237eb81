"""The example of docs/external-effects.md charges once, whatever the worker learns."""

import asyncio
import json

import pytest
from aiohttp import web

from tests.guides import blocks
from tests.servers.receiver import Receiver
from tests.services.patterns import Programs, blocked, held, returns
from tests.waiting import eventually
from walferry import emit

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

PAGE = "docs/external-effects.md"
TABLE, OVERDUE, START_OVER = blocks(PAGE, "sql")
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
            self.answers[key] = 200 if payment["amount"] <= 100 else 402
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
async def payments(service, provider, tmp_path):
    relay = await service("order", "payment")
    await relay.source.execute(TABLE)
    programs = Programs(
        PAGE, ["consumer.py", "worker.py", "settle.py"], tmp_path, relay
    )
    programs.environment |= {"PAYMENTS_URL": provider.url, "NO_PROXY": "127.0.0.1"}

    async def order(**totals):
        connection = await relay.source.open()
        for key, total in totals.items():
            async with connection.transaction():
                await emit(connection, "order", key, "OrderPlaced", {"total": total})
        async with relay.process(), programs.running("consumer.py"):
            await returns(relay.source, STATES, dict.fromkeys(totals, "new"))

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
    await programs.run("settle.py", json.loads(first)[0], "paid")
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

    provider.answers.clear()
    await let_pass(database, "1 day")
    await database.execute(START_OVER.replace("KEY", keys["dan"]))
    # The worker would take the other payment first, if it still took it at all.
    await database.execute("UPDATE payment SET due_at = now() WHERE order_id = 'dan'")
    async with programs.running("worker.py"):
        await returns(
            database, "SELECT state FROM payment WHERE order_id = 'dan'", "paid"
        )
    await programs.run("settle.py", keys["cy"], "paid")

    assert sorted(provider.charges) == ["ada", "bob", "cy", "dan"]
    paid = [(name, "paid") for name in sorted(provider.charges)]
    assert await settled(database) == [*paid, ("eve", "declined")]
    assert await database.fetch(OVERDUE) == []
