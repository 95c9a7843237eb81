"""The steps of docs/consumer-lifecycle.md rename an inbox on Kafka, under traffic."""

import re
import textwrap

import pytest

from tests.guides import first_consumer, section, shell_blocks
from tests.services.operated_shop import Shop
from tests.services.patterns import returns, running, traffic
from walferry import emit

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.slow]

RECIPE = "docs/consumer-lifecycle.md", "Rename it"
(MOVE,) = map(textwrap.dedent, re.findall(r"(?s)```sql\n(.*?) *```", section(*RECIPE)))
KEYS = 7
# Only the renamed release can bill the first order.
HANDLERS = """
def bill_or_fail(connection, event):
    if event.json()["total"] == 0 and os.environ["NAME"] == "billing":
        raise KeyError("vat")
    bill(connection, event)

inbox = Inbox(os.environ["NAME"], attempts=1)
handlers["OrderPlaced"] = bill_or_fail
"""
NAMES = """
SELECT array_agg(name) FROM (
    SELECT consumer FROM walferry_inbox
    UNION SELECT CAST(topic AS json) ->> 0 FROM walferry_inbox_offsets
) AS found(name)
"""


@pytest.mark.timeout(300)
async def test_each_order_is_billed_once_and_in_order(service, tmp_path):
    relay = await service("order")
    shop, database, totals = Shop(relay, tmp_path), relay.source, []
    pause, resume, retire = shell_blocks(*RECIPE)
    await database.execute("CREATE TABLE invoice (total int, number serial)")
    program = first_consumer().replace("with pool", HANDLERS + "with pool")
    program = re.sub(r'(?<="group\.id": ")|outbox\.event', relay.prefix, program)

    async def place(connection):
        totals.append(total := len(totals))
        await emit(connection, "order", total % KEYS, "OrderPlaced", {"total": total})

    def consumer(name):
        return running(program, database, KAFKA=relay.servers, NAME=name)

    def counts(table, condition):
        query = f"SELECT count(*) {condition} FROM {table}"
        return returns(database, query, expected=True)

    async with relay.process():
        async with traffic(database, place, writers=1):
            async with consumer("billing"):
                await counts("walferry_inbox_failed", "> 3")
                await counts("invoice", "> 20")
                await shop.type_in(pause)
            await database.execute(MOVE)
            async with consumer("invoicing"):
                await shop.type_in(resume)
                await counts("invoice", f"FILTER (WHERE total > {len(totals)}) > 0")
                await shop.type_in(f"{retire.strip()} --yes")
        async with consumer("invoicing"):
            await counts("invoice", f">= {len(totals)}")

    query = f"SELECT array_agg(total ORDER BY mod(total, {KEYS}), number) FROM invoice"
    assert await database.value(query) == sorted(totals, key=lambda one: one % KEYS)
    assert await database.value(NAMES) == ["invoicing"]
