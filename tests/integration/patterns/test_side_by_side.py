"""The manual's consumers can run side by side, with the settings that it gives them."""

import re
from contextlib import AsyncExitStack

import pytest

from tests.guides import first_consumer
from tests.services.patterns import example, returns, running
from walferry import emit_many

FOLDERS = [
    "examples/consumers/invoicing",
    "examples/consumers/payments",
    "examples/consumers/reports",
    "examples/transfers",
]
COUNTS = """
SELECT ARRAY[(SELECT count(*) FROM invoice), (SELECT count(*) FROM issued_invoice),
    (SELECT count(*) FROM payment), (SELECT count(*) FROM order_total),
    (SELECT count(*) FROM balance)]
"""


@pytest.mark.postgres
@pytest.mark.kafka
async def test_each_consumer_gets_every_event(service, topic):
    relay = await service("order", "invoice", "ledger")
    database = relay.source
    await database.execute("CREATE TABLE invoice (total int)")
    for folder in FOLDERS:
        await database.execute(example(folder, "tables.sql"))
    examples = [example(folder, "consumer.py") for folder in FOLDERS]
    events = [
        event
        for key in range(30)
        for event in (
            ("order", key, "OrderPlaced", {"total": 12}),
            ("order", key, "PaymentRequested", {"cents": 1200}),
            ("order", key, "ItemAdded", {"price": 12}),
            ("ledger", 1, "Transferred", {"payer": "0", "payee": f"{key}", "cents": 1}),
        )
    ]
    await emit_many(await database.open(), events, autocommit=True)

    async with relay.process(), AsyncExitStack() as stack:
        for program in [first_consumer(), *examples]:
            ours = re.sub(r'(?<="group\.id": ")|outbox\.event', topic, program)
            await stack.enter_async_context(
                running(ours, database, KAFKA=relay.servers)
            )
        await returns(database, COUNTS, [30] * 5)
