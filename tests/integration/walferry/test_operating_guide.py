"""Each command of the guide to operating a consumer works as it is printed."""

import asyncio
import re
from datetime import UTC, datetime
from functools import partial

import psycopg
import pytest
from psycopg_pool import ConnectionPool

from tests.guides import blocks, section, shell_blocks
from tests.relays.harness import Relay
from tests.servers.rabbitmq import Queues
from tests.services.operated_shop import BILLED, RedisRelay, Shop, open_shop
from tests.services.patterns import traffic
from tests.services.queues import Redis
from tests.services.transactions import uri
from tests.waiting import eventually
from walferry import Inbox, emit
from walferry.testing import make_message

pytestmark = [pytest.mark.postgres, pytest.mark.redis]

PAGE = "docs/operating-a-consumer.md"


commands = partial(shell_blocks, PAGE)


@pytest.fixture
async def shop(database, tmp_path):
    async with open_shop(database, tmp_path) as shop:
        yield shop


async def test_status_shows_a_consumer_that_stands_still(database, tmp_path):
    shop = Shop(RedisRelay(source=database, url="redis://unused.invalid"), tmp_path)
    _, status, check = commands("What is it doing?")
    with psycopg.connect(database.dsn, autocommit=True) as connection:
        for name in "billing", "shipping":
            Inbox(name).process(connection, make_message("A", {}), lambda *_: None)
    await shop.type_in(check)
    await database.execute(
        "UPDATE walferry_inbox SET taken_at = now() - interval '12m'"
        " WHERE consumer = 'billing'"
    )

    await shop.type_in(status)
    await shop.type_in(check, code=4)


async def test_planned_pause(shop):
    pause, resume = commands("A planned pause")
    shop.emit("OrderPlaced", 1)

    async with shop.billing("OrderPlaced") as inbox:
        await shop.has_billed(1)
        await shop.type_in(pause)
        await eventually(lambda: inbox.status().state == "paused")
        shop.emit("OrderPlaced", 2, 3)
        await eventually(lambda: shop.stream.left() == 2)
        await shop.has_billed(1)
        await shop.type_in(resume)
        await shop.has_billed(1, 2, 3)


async def test_wrong_events_are_stopped_or_listed_under_traffic(shop):
    listing, discard, resume = commands("Stopping wrong events")
    began, good, wrong = datetime.now(UTC), [], range(1, 301)

    async def place(connection):
        good.append(total := 1000 + len(good))
        await emit(connection, "order", total % 20, "OrderPlaced", total)

    async def bill_those_of(totals):
        return await shop.database.value(f"{BILLED} WHERE total = ANY (%s)", [*totals])

    async def has_billed(totals):
        return sorted(await bill_those_of(totals)) == [*totals]

    shop.broken = {3}
    async with shop.billing("OrderPlaced", "OrderCancelled") as inbox:
        async with traffic(shop.database, place):
            through = shop.emit("OrderCancelled", *wrong[:3])[:2]
            await eventually(lambda: inbox.status().parked, 60)
            pause, select = listing.split("\n", 1)
            await shop.type_in(pause)
            await eventually(lambda: inbox.status().state == "paused")
            shop.emit("OrderCancelled", *wrong[3:])
            select = select.replace("2027-01-31 12:00Z", began.isoformat())
            select = select.replace("2027-01-31 12:40Z", datetime.now(UTC).isoformat())
            await shop.type_in(select, SHOP_DATABASE_URL=uri(shop.database.dsn))
            printed = await shop.type_in(discard, code=3)
            shop.broken = set()
            await shop.type_in(resume)
        await eventually(lambda: has_billed(good), 60)

    assert printed.splitlines()[:-1] == sorted(map(str, through))
    assert re.findall(r"\d+", printed.splitlines()[-1]) == ["2", "298"]
    assert await bill_those_of(wrong) == [1, 2]


async def test_page_and_test_wait_for_an_events_effect(shop):
    (program,) = (one for one in blocks("docs/inbox.md", "python") if "outcome(" in one)

    def place_order(total):
        return shop.emit("OrderPlaced", total)[0]

    def page(event_id):
        return asyncio.to_thread(names["confirmation_page"], event_id)

    with ConnectionPool(shop.database.dsn, min_size=1, open=False) as pool:
        names = {"inbox": Inbox("billing"), "pool": pool}
        exec(program, names)  # noqa: S102 - the guide's example
        first, shop.broken = place_order(1), {2}

        assert "will send" in await page(first)
        async with shop.billing("OrderPlaced"):
            await asyncio.to_thread(names["test_an_order_is_billed"], place_order)
            assert await shop.database.value(BILLED) == [1, 12]
            assert "ready" in await page(first)
            broken = place_order(2)
            assert await asyncio.to_thread(names["wait_for"], broken, 60) == "stored"
            assert "will send" in await page(broken)


async def test_trace_names_an_ignored_type_as_a_reason_for_no_entry(shop):
    (ignored,) = shop.emit("OrderViewed", 1)
    shop.emit("OrderPlaced", 1)
    async with shop.billing("OrderPlaced"):
        await shop.has_billed(1)

    printed = await shop.type_in(f'cdc trace {ignored} --inbox "$DATABASE_URL"')

    assert re.search(r"consumer +billing .*ignored", printed), printed


async def test_new_handler_gets_earlier_events_once_and_nobody_else_does(shop):
    replay, _ = commands("A new handler for last month's events")
    own = Redis(shop.relay.url, "billing.order")
    shop.emit("OrderShipped", 1, 2)
    shop.emit("OrderPlaced", 3)
    async with shop.billing("OrderPlaced"):
        await shop.has_billed(3)

    types = "OrderPlaced", "OrderShipped"
    async with shop.billing(*types), shop.billing(*types, stream=own) as inbox:
        shop.emit("OrderShipped", 4)
        await shop.has_billed(3, 4)
        async with traffic(shop.database, lambda on: emit(on, "order", 1, "Seen", 0)):
            await shop.type_in(replay)
            await shop.type_in(replay)
        with shop.stream.client() as client:
            shared = [fields for _, fields in client.xrange(shop.stream.name)]
        assert not any(b"cdc.replay" in fields for fields in shared)
        await eventually(lambda: inbox.status().duplicates == 4, 60)
        await shop.has_billed(3, 4, 1, 2)


@pytest.mark.rabbitmq
async def test_earlier_events_reach_only_the_queue_of_the_new_exchange(
    database, rabbitmq, queues, topic, tmp_path
):
    _, replay = commands("A new handler for last month's events")
    billing, shipping = f"{topic}.billing", f"{topic}.shipping"
    settings = {
        "CDC_SINK": "rabbitmq",
        "CDC_RABBITMQ__URL": rabbitmq.url,
        "CDC_RABBITMQ__EXCHANGE": topic,
    }
    relay = Relay(source=database, overrides=settings)
    shop = Shop(relay, tmp_path)
    await relay.succeeds("init", "--yes")
    await queues.create(shipping)

    async with Queues(rabbitmq.url, billing) as own, relay.process() as process:
        await process.streaming()
        (shipped,) = shop.emit("OrderShipped", 1)
        shop.emit("OrderPlaced", 2)
        await queues.read(shipping, 2)
        await own.create_exchange()
        await own.create(billing)

        await shop.type_in(replay.replace("=billing", f"={billing}"))

        (message,) = await own.read(billing, 1)
        assert message.properties.message_id == str(shipped)
        await queues.read(shipping, 2)


async def test_discarded_event_is_applied_once_it_is_forgotten(shop, tmp_path):
    text = section(PAGE, "Correcting a handler's mistakes")
    forget, replay = re.findall(r"`((?:walferry|cdc) .*?)`", text)
    shop.broken = {1}
    discarded, _ = shop.emit("OrderPlaced", 1, 2)
    (tmp_path / "ids.txt").write_text(f"{discarded}\n")

    async with shop.billing("OrderPlaced"):
        await shop.has_billed(2)
        await shop.type_in(f"walferry inbox discard billing {discarded}")
        shop.broken = set()
        await shop.type_in(f"{forget} && {replay}")
        await shop.has_billed(2, 1)


async def test_moved_inbox_keeps_its_ids_its_pause_and_its_stored_events(
    shop, source_of
):
    pause, copy, resume = commands("Moving an inbox")
    new = await source_of()
    variables = {"NEW_DATABASE_URL": uri(new.dsn)}
    shop.broken = {1}
    shop.emit("OrderPlaced", 1, 2)
    async with shop.billing("OrderPlaced") as inbox:
        await shop.has_billed(2)
        await shop.type_in(pause)
        await eventually(lambda: inbox.status().state == "paused")
    shop.broken = set()
    shop.emit("OrderPlaced", 1, 3)  # the first must wait behind the parked one

    await shop.type_in(copy, **variables)
    async with shop.billing("OrderPlaced", database=new) as inbox:
        await eventually(lambda: inbox.status().state == "paused")
        await shop.type_in("cdc replay --key 2 --since 1h")
        await shop.type_in(resume, **variables)
        await eventually(lambda: inbox.status().duplicates == 1)
        await shop.has_billed(2, 3, database=new)
        retry = 'walferry inbox retry billing --dsn "$NEW_DATABASE_URL"'
        await shop.type_in(retry, **variables)
        await shop.has_billed(2, 3, 1, 1, database=new)
