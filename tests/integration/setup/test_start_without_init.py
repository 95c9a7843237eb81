"""A first start that leaves out rows raises an alarm until someone decides on them."""

import asyncio
import json
import re
from contextlib import asynccontextmanager

import pytest

from tests.integration.audit.stage import UNHEALTHY
from tests.relays.to_file import FileRelay
from tests.servers.postgres import OUTBOX
from tests.servers.postgres_copies import restore
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

both_sources = pytest.mark.parametrize("kind", ["slot", "polling"])


@pytest.fixture
async def relay(source_of, tmp_path, kind):
    settings = {"CDC_SOURCE": kind, "CDC_SNAPSHOT": ""}
    source = await source_of("18", "pgoutput")
    return FileRelay(source=source, path=tmp_path / "events", overrides=settings)


async def migrate(relay):
    """Write an event, set the relay up with SQL alone, and return the event's id."""
    source = relay.source
    await source.execute(OUTBOX)
    earlier = await source.insert_event()
    script = await relay.succeeds("init", "--print", CDC_SNAPSHOT="never")
    await asyncio.to_thread(restore, source.server, source.dsn, script.encode())
    return earlier


@asynccontextmanager
async def running(relay, **changes):
    async with relay.process(**changes) as process:
        await process.streaming(60)
        yield process
        assert await process.stop() == 0


async def remedy_in_status(relay):
    async def reported():
        code, out, _ = await relay.cdc("status", "--json")
        problems = json.loads(out)["problems"]
        return code == UNHEALTHY and len(problems) == 1 and problems[0]["remedy"]

    remedy = await eventually(reported, 30)
    assert "cdc recover" in remedy
    return remedy


async def is_healthy(relay):
    async def passes():
        return (await relay.cdc("status"))[0] == 0

    return await eventually(passes, 30)


@pytest.mark.parametrize(
    "kind", ["slot", pytest.param("polling", marks=pytest.mark.slow)]
)
async def test_alarm_outlives_the_leader_until_the_rows_are_published(relay):
    earlier = await migrate(relay)
    later = await relay.source.insert_event()

    async with relay.process() as leader:
        await leader.logged(60, alarm="outage")
        await relay.has(later)
        async with relay.process() as standby:
            await standby.standing_by()
            await leader.kill()
            await standby.logged(60, alarm="outage")

            await relay.follow(await remedy_in_status(relay))

            assert await is_healthy(relay)
    assert relay.ids() == [later, earlier]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "way"),
    [
        *((kind, way) for kind in ("slot", "polling") for way in ("command", "never")),
        ("slot", "takeover"),
        ("polling", "deleted"),
    ],
)
async def test_declined_rows_end_the_alarm_for_good(relay, way):
    await migrate(relay)
    async with running(relay) as first:
        remedy = await remedy_in_status(relay)

    changes = {"CDC_SNAPSHOT": "never"} if way == "never" else {}
    if way == "command":
        await relay.follow(re.search("`(.+?)`", remedy)[1])
    elif way == "takeover":
        warning = await first.logged(event="rows_not_in_stream")
        changes = dict(re.findall(r"(CDC_\w+)=(\w+)", warning["remedy"]))
    elif way == "deleted":
        await relay.source.execute("DELETE FROM outbox")
        await relay.follow(remedy)

    async with running(relay, **changes):
        assert await is_healthy(relay)
    async with running(relay):
        assert await is_healthy(relay)
    assert relay.ids() == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slot"])
async def test_recovery_of_a_lost_slot_does_not_end_the_alarm(relay):
    earlier = await migrate(relay)
    later = await relay.run_once(1)
    await relay.source.drop_slot()
    await relay.succeeds("recover", "--yes")

    async with running(relay):
        assert relay.ids() == later
        await relay.follow(await remedy_in_status(relay))
        assert await is_healthy(relay)
    assert relay.ids() == [*later, earlier]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slot"])
async def test_rows_from_before_the_table_joined_the_publication(relay):
    source = relay.source
    await source.execute(OUTBOX)
    await source.execute(f"CREATE PUBLICATION {source.publication}")
    await source.create_slot()
    earlier = await source.insert_event()
    await source.execute(f"ALTER PUBLICATION {source.publication} ADD TABLE outbox")

    async with running(relay):
        await relay.follow(await remedy_in_status(relay))
        assert await is_healthy(relay)
    assert relay.ids() == [earlier]


@pytest.mark.slow
@both_sources
async def test_relay_that_has_run_before_raises_no_alarm(relay):
    await migrate(relay)
    await relay.run_once(1, CDC_SNAPSHOT="never")

    async with running(relay):
        assert await is_healthy(relay)
    relay.sidecar.unlink()  # as after a move to another broker
    async with running(relay):
        assert await is_healthy(relay)
