"""Each recipe for a consumer's everyday jobs works as it is printed, under traffic."""

import re
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest

from tests.guides import blocks, section, shell_blocks
from tests.services.operated_shop import BILLED, open_shop
from tests.services.patterns import traffic
from tests.waiting import eventually
from walferry import Inbox, PermanentError, emit, hold

pytestmark = [pytest.mark.postgres, pytest.mark.redis]

PAGE = "docs/consumer-lifecycle.md"
KEYS = 5
AGE_IDS = """
UPDATE walferry_inbox SET taken_at = taken_at - interval '11 min'
WHERE consumer = 'billing'
"""


@pytest.fixture
async def shop(database, tmp_path):
    async with open_shop(database, tmp_path) as shop:
        yield shop


@asynccontextmanager
async def ordering(shop, *types):
    """During the block, keep emitting totals from 1,000 on; yield the list of them."""
    totals = []

    async def place(connection):
        totals.append(total := 1000 + len(totals))
        await emit(connection, "order", total % KEYS, types[total % len(types)], total)

    async with traffic(shop.database, place, writers=1):
        yield totals


async def bills_each_once_in_order(shop, totals):
    def by_key(numbers):
        return sorted(numbers, key=lambda total: total % KEYS)

    async def is_so():
        assert by_key(await shop.database.value(BILLED)) == by_key(totals)
        return True

    await eventually(is_so, 60)


def applies_more(inbox):
    before = inbox.status().applied
    return eventually(lambda: inbox.status().applied >= before + 2 * KEYS, 60)


def programs(heading):
    return re.findall(r"(?s)```python\n(.*?)```", section(PAGE, heading))


def evaluated(program, name, **names):
    exec(program, names)  # noqa: S102 - our own manual
    return names[name]


async def test_heartbeats_tell_a_parked_event_from_a_dead_consumer(shop):
    (crontab,) = blocks(PAGE, "crontab")
    # test_scheduled_jobs.py runs the lines in cron's own environment, with curl.
    jobs = re.findall(r"(?m)^\* \* \* \* \* +(.*)curl .*/(\S+)$", crontab)

    async def beats():
        lines = [f"{check} echo {name}" for check, name in jobs]
        return (await shop.type_in("\n".join([*lines, "true"]))).split()

    shop.broken = {1}
    async with (
        shop.billing("OrderPlaced") as inbox,
        ordering(shop, "OrderPlaced"),
    ):
        await applies_more(inbox)
        assert await beats() == ["ALIVE", "NONE-PARKED"]
        shop.emit("OrderPlaced", 1)
        await eventually(lambda: inbox.status().parked, 60)
        assert await beats() == ["ALIVE"]
    await shop.database.execute(AGE_IDS)

    assert await beats() == []


@pytest.mark.slow
async def test_support_finds_the_event_that_blocks_an_order(shop):
    trace, parked = shell_blocks(PAGE, "Why has order 4711 no mail?")

    async def bill(connection, event):
        if event.json() in shop.broken:
            raise PermanentError("no address")
        await shop.bill(connection, event)

    shop.broken = {4711}
    async with shop.consuming(Inbox("billing"), bill) as inbox:
        async with ordering(shop, "OrderPlaced") as totals:
            (blocker,) = shop.emit("OrderPlaced", 4711)
            shop.emit("OrderPaid", 4711)
            await eventually(lambda: inbox.status().parked == 2, 60)
            traced = trace.replace("in shop", f"in {shop.database.database}")
            assert f"waits for event {blocker}" in await shop.type_in(traced)
            listed = parked.replace("4711)", f"4711)  (queue {shop.stream.name})")
            assert f"waits for event {blocker}" in await shop.type_in(listed, code=3)
        await bills_each_once_in_order(shop, totals)
        shop.broken = set()
        await shop.type_in("walferry inbox retry billing")
        await bills_each_once_in_order(shop, [*totals, 4711, 4711])


async def test_rollback_to_a_release_that_holds_loses_no_refund(shop):
    names = {"bill": shop.bill, "refund": shop.bill, "hold": hold}
    prepared, released = (
        evaluated(program, "handlers", **names) for program in programs("Roll it back")
    )

    async with ordering(shop, "OrderPlaced", "OrderRefunded") as totals:
        async with shop.consuming(Inbox("billing"), released) as inbox:
            await applies_more(inbox)
        async with shop.consuming(Inbox("billing"), prepared) as inbox:
            await eventually(lambda: (inbox.status().parked or 0) > 2 * KEYS, 60)
        async with shop.consuming(Inbox("billing"), released) as inbox:
            await applies_more(inbox)

    async with shop.consuming(Inbox("billing"), released):
        await bills_each_once_in_order(shop, totals)


@pytest.mark.slow
async def test_new_service_starts_from_now_and_a_replay_brings_no_history(shop):
    (program,) = programs("Start from now")
    shop.emit("OrderPlaced", *range(20))
    start = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1)
    await eventually(lambda: datetime.now(UTC) > start)
    program = program.replace("2027-01-31T12:00Z", start.isoformat())

    def fraud():
        return shop.consuming(evaluated(program, "inbox", Inbox=Inbox), shop.bill)

    async with ordering(shop, "OrderPlaced") as totals:
        async with fraud() as inbox:
            await applies_more(inbox)
        await shop.type_in("cdc replay --since 1h --yes")

    async with fraud() as inbox:
        await eventually(lambda: inbox.status().duplicates and not shop.stream.left())
        await bills_each_once_in_order(shop, totals)


@pytest.mark.slow
async def test_retired_consumer_leaves_nothing_and_its_neighbour_goes_on(shop):
    pause, retire = shell_blocks(PAGE, "Retire it")

    async def do_nothing(_connection, _event):
        pass

    async with shop.consuming(Inbox("shipping"), shop.bill) as shipping:
        async with ordering(shop, "OrderPlaced") as totals:
            async with shop.consuming(Inbox("billing"), do_nothing) as billing:
                await applies_more(billing)
                await shop.type_in(pause)
                await eventually(lambda: billing.status().state == "paused", 60)
            await shop.database.execute(AGE_IDS)
            await shop.type_in(f"{retire.strip()} --yes")
            await applies_more(shipping)
        await bills_each_once_in_order(shop, totals)

    status = await shop.type_in("walferry inbox status --max-idle 10m")
    assert "billing" not in status
    names = "SELECT array_agg(DISTINCT consumer) FROM walferry_inbox"
    assert await shop.database.value(names) == ["shipping"]
