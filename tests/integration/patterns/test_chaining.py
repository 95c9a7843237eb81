"""The invoicing example emits one event for each that it consumes."""

import json
from itertools import count, islice

import pytest

from tests.services.patterns import (
    Programs,
    blocked,
    example,
    held,
    publish_backlog,
    returns,
)
from walferry import emit_many

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

FOLDER = "examples/consumers/invoicing"
INVOICES = "SELECT count(*) FROM issued_invoice"


async def place(shop, orders):
    connection = await shop.source.open()
    events = [("order", key, "OrderPlaced", {"total": total}) for key, total in orders]
    async with connection.transaction():
        await emit_many(connection, events)


@pytest.mark.parametrize("batch_size", [1, 500])
async def test_crashes_and_redeliveries_repeat_nothing(
    service, topics, topic, tmp_path, batch_size
):
    shop, billing = await service("order"), await service("invoice")
    database = billing.source
    await database.execute(example(FOLDER, "tables.sql"))
    programs = Programs(FOLDER, ["consumer.py"], tmp_path, billing)
    rows = min(batch_size, 2)
    if batch_size > 1:
        programs.edit("consumer.py", "handlers)", f"handlers, batch_size={batch_size})")

    async with shop.process(), billing.process():
        await place(shop, [(f"o{number % 5}", number) for number in range(20)])
        await topics.read(f"{topic}.order", 20)

        async with held(database, "outbox", rows=rows), programs.running("consumer.py"):
            await blocked(database)  # killed after emit(), before the commit
        # Killed after its commits. The next one starts as if it had acknowledged none.
        async with programs.running("consumer.py"):
            await returns(database, INVOICES, 20)

        # The second of these fails after the first has emitted. The last orders arrive
        # behind all redeliveries.
        await place(shop, [("bad", 20), ("bad", None)])
        await place(shop, [(f"o{number % 5}", number) for number in range(25, 30)])
        await topics.read(f"{topic}.order", 27)
        async with programs.running("consumer.py"):
            await returns(database, INVOICES, 26)
            await returns(database, "SELECT count(*) FROM walferry_inbox_failed", 1)
        records = await topics.read(f"{topic}.invoice", 26)

    invoices = await database.fetch(
        "SELECT * FROM issued_invoice ORDER BY order_id, total"
    )
    assert sorted(row["total"] for row in invoices) == [*range(21), *range(25, 30)]
    assert await database.value("SELECT count(*) FROM outbox") == 26
    records.sort(key=lambda record: record.key)
    assert [(one.key.decode(), json.loads(one.value)["number"]) for one in records] == [
        (row["order_id"], row["number"]) for row in invoices
    ]


@pytest.mark.slow
async def test_two_instances_bill_a_backlog_in_order(service, topics, topic, tmp_path):
    shop, billing = await service("order"), await service("invoice")
    database, totals = billing.source, count()
    await database.execute(example(FOLDER, "tables.sql"))
    programs = Programs(FOLDER, ["consumer.py"], tmp_path, billing)

    async def write():
        await place(shop, [(f"o{total % 12}", total) for total in islice(totals, 60)])

    await publish_backlog(shop, write, topics, "order")
    async with (
        shop.process(),
        billing.process(),
        programs.sharing("consumer.py", database),
    ):
        await write()
        await returns(database, INVOICES, 180)
        records = await topics.read(f"{topic}.invoice", 180)

    invoices = await database.fetch("SELECT * FROM issued_invoice")
    total_of = {row["number"]: row["total"] for row in invoices}
    for key in range(12):
        values = [one.value for one in records if one.key.decode() == f"o{key}"]
        billed = [total_of[json.loads(value)["number"]] for value in values]
        assert billed == list(range(key, 180, 12))
    assert await database.value("SELECT count(*) FROM walferry_inbox_failed") == 0
