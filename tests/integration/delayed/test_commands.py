"""Setting up, monitoring and cancelling delayed events."""

import re

import pytest
from psycopg.conninfo import make_conninfo

from tests.relays.delayed import DelayedRelay
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

OFF = {"CDC_OUTBOX__DELAYED": "false"}


async def apply_remedies(shop, **changes):
    """Run the SQL that ``cdc check`` prints, which must then have no complaint."""
    pattern = r"(?m)^(?:failure|warning) +delayed\..* -> .*?([A-Z]{5,} .*;)$"
    remedies = re.findall(pattern, (await shop.cdc("check", **changes))[1])
    assert remedies
    for remedy in remedies:
        await shop.source.execute(remedy)
    assert not re.findall(pattern, await shop.succeeds("check", **changes))


async def use_new_role(shop):
    role = shop.source.slot
    await shop.source.execute(f"CREATE ROLE {role} LOGIN REPLICATION")
    shop.overrides["CDC_POSTGRES__DSN"] = make_conninfo(shop.source.dsn, user=role)


async def test_nothing_changes_until_the_setting_is_on(source_of, tmp_path):
    shop = DelayedRelay(source=await source_of(), path=tmp_path / "e")

    await shop.succeeds("init", **OFF)
    assert await shop.source.value("SELECT to_regclass('outbox_delayed')") is None
    assert "delayed." not in await shop.succeeds("check", **OFF)
    assert (await shop.json("status", **OFF))["delayed_events"] is None
    await shop.output("delayed", code=3, **OFF)

    (remedy,) = re.findall(r"delayed\.table.*", await shop.output("check", code=3))
    await shop.follow(remedy)
    await shop.succeeds("check")
    assert (await shop.json("status"))["delayed_events"] == 0


async def test_overdue_event_alarms_although_the_setting_is_off(shop):
    overdue = await shop.schedule(after_s=-120)
    await shop.schedule(2, after_s=3600)

    async with shop.process(**OFF) as relay:
        await relay.shows("walferry_delayed_events", 3)
        assert await relay.metric("walferry_delayed_overdue_seconds") >= 120

        async def is_critical():
            sample = r'walferry_slot_alarm{alarm="delayed_events".*"critical".*} 1'
            return re.search(sample, (await relay.get("/metrics"))[1])

        await eventually(is_critical)
        page = (await relay.get("/page.json"))[1]
        assert "Delayed events" in page
        assert "CDC_OUTBOX__DELAYED=true" in page
        code, out, _ = await shop.cdc("status", **OFF)
        assert code
        assert "3 waiting" in out
        assert "CDC_OUTBOX__DELAYED=true" in out
        assert await relay.stop() == 0
    assert shop.ids() == []

    async with shop.process():
        await shop.has(*overdue)
        await shop.succeeds("status")


async def test_printed_grants_suffice_to_count_and_to_move(shop):
    await use_new_role(shop)
    ids = await shop.schedule()
    await shop.source.execute("ALTER TABLE outbox ADD number serial")

    assert "outbox_delayed" in str((await shop.json("status", **OFF))["problems"])
    await apply_remedies(shop, **OFF)
    assert (await shop.json("status", **OFF))["delayed_events"] == 1

    async with shop.process() as relay:
        await relay.logged(event="delayed_move_failed")
        await shop.has(await shop.source.insert_event())
        await shop.source.execute(
            "ALTER TABLE outbox_delayed ENABLE ROW LEVEL SECURITY"
        )
        await apply_remedies(shop)
        await shop.has(*ids)


async def test_script_for_a_dba_creates_the_table_and_its_grants(shop):
    await shop.source.execute("DROP TABLE outbox_delayed")
    await use_new_role(shop)

    await shop.source.execute(await shop.succeeds("init", "--print"))

    async with shop.process():
        await shop.has(*await shop.schedule())


async def test_columns_that_differ_are_reported_and_lose_nothing(shop):
    ids = await shop.schedule()
    await shop.source.execute(
        "ALTER TABLE outbox DROP headers, ADD tenant int, ALTER type TYPE varchar(50)"
    )

    async with shop.process() as relay:
        await relay.logged(event="delayed_move_failed")
        assert shop.ids() == []
        assert (await shop.output("check", code=3)).count("delayed.columns") == 3
        await apply_remedies(shop)
        await shop.has(*ids)


async def test_events_are_listed_cancelled_and_kept_by_destroy(shop):
    late, early = await shop.schedule(2, 7200), await shop.schedule(1, 3600)
    odd = "it's %s {a,b} \\ \x1b[2J"
    await shop.source.execute(
        "UPDATE outbox_delayed SET due_name = %s WHERE id = %s", odd, late[0]
    )

    listed = await shop.json("delayed", "list", "--limit", "2")
    assert [event["name"] for event in listed] == [*early, odd]
    assert "\x1b" not in await shop.succeeds("delayed", "list", odd)
    await shop.output("delayed", "cancel", "--yes", code=2)
    await shop.output("delayed", "cancel", odd, code=2)  # not confirmed
    await shop.succeeds("delayed", "cancel", odd, "--yes")
    await shop.output("delayed", "cancel", odd, "--yes", code=2)

    assert "2 delayed events" in await shop.succeeds("destroy", "--yes")
    assert [event["id"] for event in await shop.json("delayed")] == [*early, late[1]]


async def test_cancelling_needs_the_table_if_there_are_several(shop):
    shop.overrides["CDC_OUTBOX__TABLES"] = "public.outbox,public.tasks"
    await shop.succeeds("init")
    command = "delayed", "cancel", *await shop.schedule(table="tasks_delayed"), "--yes"

    await shop.output(*command, code=2)
    await shop.output(*command, "--table", "outbox", code=2)
    await shop.succeeds(*command, "--table", "public.tasks")
