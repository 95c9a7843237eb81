"""A projection is filled beside live writers and a consumer in any language."""

import asyncio
import re
import textwrap
from itertools import count, cycle

import psycopg
import pytest

from tests.guides import blocks, section
from tests.integration.audit.stage import ask, counted
from tests.integration.patterns.test_reconciling import FOLDER, TOTALS, add_item
from tests.services.other_languages import Program, build
from tests.services.patterns import Programs, blocked, example, held, returns, traffic
from tests.services.transactions import uri
from tests.waiting import eventually
from walferry import Inbox, emit

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

EVENTS = "SELECT count(*) FROM outbox"
RECORDED = "SELECT count(*) FROM walferry_inbox"


def test_manual_shows_parts_of_the_example():
    text = section("docs/operating-a-consumer.md", "Filling a projection")
    (shown,) = re.findall(r"(?s)```python\n(.*?)```", text)
    program = [line.strip() for line in example(FOLDER, "fill.py").splitlines()]

    for line in textwrap.dedent(shown).splitlines():
        assert line.strip() in program or line == "def copy(reports, shop, ids):"


@pytest.mark.parametrize(
    "kind", ["slot", pytest.param("polling", marks=pytest.mark.slow)]
)
async def test_example_fills_and_repairs_through_a_kill(
    service, source_of, tmp_path, kind
):
    relay, reports = await service("order", CDC_SOURCE=kind), await source_of()
    shop = relay.source
    await shop.execute(
        "CREATE TABLE orders (id text PRIMARY KEY, total int);"
        " INSERT INTO orders SELECT n, n FROM generate_series(1, 500) AS n"
    )
    await reports.execute(f"{Inbox.create_table()}; {example(FOLDER, 'tables.sql')}")
    await reports.execute("INSERT INTO order_total VALUES ('surplus', 1)")
    programs = Programs(FOLDER, ["consumer.py", "fill.py"], tmp_path, relay)
    programs.environment |= {"SHOP_URL": shop.dsn, "DATABASE_URL": reports.dsn}
    busy = cycle(["1", "250", "99", "new"])

    async with relay.process(), programs.running("consumer.py"):
        async with traffic(shop, lambda writer: add_item(writer, next(busy)), 1):
            await eventually(lambda: reports.value(RECORDED), 90)
            async with (
                held(reports, "order_total", rows=50),
                programs.running("fill.py"),
            ):
                await blocked(reports, 2)  # the fill, and a handler behind it
            await programs.run("fill.py")
            await reports.execute("UPDATE order_total SET total = 0 WHERE id = '99'")
            await programs.run("fill.py", "99")
        async with (writer := await shop.open()).transaction():
            await add_item(writer, "1")
        await returns(reports, RECORDED, await shop.value(EVENTS))

    totals = await reports.value(TOTALS.format("order_total"))
    assert totals == await shop.value(TOTALS.format("orders"))


@pytest.mark.slow
@pytest.mark.timeout(900)  # Go may have to compile its whole standard library
@pytest.mark.parametrize("language", ["go", "node"])
async def test_consumer_in_another_language_skips_what_was_copied(
    service, topic, tmp_path, language
):
    relay, name = await service("order"), f"billing-{topic}"
    shop, numbers = relay.source, count(301)
    await shop.execute(*blocks("examples/consumers/README.md", "sql")[:1])
    await shop.execute(
        "CREATE TABLE sale AS"
        " SELECT (n % 7)::text AS id, n FROM generate_series(1, 300) n"
    )
    command = await asyncio.to_thread(
        build, language, tmp_path / "copy", name=name, topic=f"{topic}.order"
    )
    program = Program(command, {"KAFKA": relay.servers, "DATABASE_URL": uri(shop.dsn)})

    async def sell(writer):
        key = str((total := next(numbers)) % 7)
        await emit(writer, "order", key, "OrderPlaced", {"id": key, "total": total})
        await writer.execute("INSERT INTO sale VALUES (%s, %s)", [key, total])

    def copy(billing, source, keys):
        rows = source.execute("SELECT * FROM sale WHERE id = ANY (%s)", [keys])
        billing.execute("DELETE FROM invoice WHERE order_id = ANY (%s)", [keys])
        billing.cursor().executemany("INSERT INTO invoice VALUES (%s, %s)", rows)

    def fill(**options):
        with psycopg.connect(shop.dsn) as billing, psycopg.connect(shop.dsn) as source:
            options |= {"types": ["OrderPlaced"], "keys": list("0123456")}
            Inbox(name).fill(billing, source, copy, aggregate_type="order", **options)

    async with relay.process():
        async with traffic(shop, sell):
            async with program.running():
                await eventually(lambda: shop.value(RECORDED), 120)
                await asyncio.to_thread(fill, batch_size=1)
            # These events are in the copy before the consumer receives them.
            await eventually(
                lambda: shop.value(f"SELECT ({EVENTS}) > ({RECORDED}) + 9")
            )
            await asyncio.to_thread(fill, is_caught_up=True)
        for _ in range(7):  # one behind the others of each key
            async with (writer := await shop.open()).transaction():
                await sell(writer)
        async with program.running():
            await returns(shop, RECORDED, await shop.value(EVENTS))

        invoices = "SELECT order_id AS id, total AS n FROM invoice ORDER BY 2"
        assert await shop.fetch(invoices) == await shop.fetch("TABLE sale ORDER BY 2")
        audit = "audit", "--inbox", shop.dsn, "--consumer", name, "--grace", "0s"
        report = await ask(relay, *audit, "--type", "OrderPlaced")
        assert counted(report) == {"applied": await shop.value(EVENTS)}
