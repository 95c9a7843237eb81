"""Every way to create a slot suits the server, and `cdc check` reports the risks."""

import asyncio
import json
import re

import psycopg
import pytest
from pydantic import SecretStr

from cdc.errors import RequirementMissing
from cdc.settings.loading import validated
from cdc.sources.slot.setup.init import init
from cdc.wiring import relay_of
from tests.integration.slots.stage import Command
from tests.relays.to_file import FileRelay, accepted_gap
from tests.servers.postgres import connect
from tests.waiting import eventually
from walferry_base.postgres import Target

pytestmark = pytest.mark.postgres


def start_like_patroni(server):
    """Restart a server with the settings that Patroni puts on its command line."""
    wrapper = server.folder / "postgres"
    if not wrapper.exists():
        options = "--cluster_name=shop --wal_log_hints=on"
        wrapper.write_text(
            f'#!/bin/sh\nexec "{server._path("postgres")}" "$@" {options}'
        )
        wrapper.chmod(0o755)
        server._programs = server.folder
    server.restart()


async def failover_check(relay):
    results = json.loads(await relay.succeeds("check", "--json"))
    (found,) = [one for one in results if one["name"] == "slot.failover"]
    return found


def alter_slot(dsn, remedy):
    with psycopg.connect(dsn, replication="database", autocommit=True) as replication:
        replication.execute(re.search(r"ALTER_REPLICATION_SLOT .*?\)", remedy)[0])


@pytest.mark.parametrize(
    "has_patroni",
    [pytest.param(False, marks=pytest.mark.slow), True],
    ids=["plain", "patroni"],
)
async def test_slot_has_the_failover_flag_unless_patroni_has_to_copy_it(
    private_postgres, source_of, tmp_path, capsys, has_patroni
):
    server = private_postgres("18")
    if has_patroni:
        await asyncio.to_thread(start_like_patroni, server)
    source = await source_of(server=server)
    relay = FileRelay(source=source, path=tmp_path / "events")
    slots, target = Command(capsys), Target(dsn=SecretStr(source.dsn))
    flags = {}

    async def note(command):
        flags[command] = (await source.slot_row())["failover"]
        await source.drop_slot()

    assert ("patronictl" in await relay.succeeds("init")) is has_patroni
    await relay.run_once(1)
    await note("init")
    await relay.succeeds(
        "adopt", "--accept-gap", accepted_gap(await relay.refuses("slot_lost"))
    )
    await note("adopt")
    await relay.succeeds("resnapshot", "--yes")
    await note("resnapshot")
    printed = await relay.succeeds("init", "--print")
    await source.execute(re.search("DO .*pg_create_logical.*", printed)[0])
    await note("printed")
    assert await slots(target, "create", "original", "--yes") == 0
    assert await slots(target, "copy", "original", source.slot, "--yes") == 0
    await note("slots create and copy")

    assert flags == dict.fromkeys(flags, not has_patroni)


async def test_check_warns_of_a_flagged_slot_unless_postgres_synchronizes_it(
    private_postgres, source_of, tmp_path
):
    server = private_postgres("18")
    relay = FileRelay(source=await source_of(server=server), path=tmp_path / "events")
    await relay.succeeds("init")
    await relay.source.disconnect()
    server.set(sync_replication_slots="on")
    await asyncio.to_thread(start_like_patroni, server)
    assert (await failover_check(relay))["status"] == "ok"
    server.set(sync_replication_slots="off")
    await asyncio.to_thread(start_like_patroni, server)

    found = await failover_check(relay)
    alter_slot(relay.source.dsn, found["remedy"])

    assert found["status"] == "warning"
    assert (await failover_check(relay))["status"] == "ok"


@pytest.mark.slow
async def test_check_warns_until_the_standby_has_a_copy(pair_of):
    pair = await pair_of()
    assert (await failover_check(pair.shop))["status"] == "warning"

    async with pair.shop.process() as relay:
        await relay.streaming()
        await pair.copy_slot()

        async def is_safe():
            return (await failover_check(pair.shop))["status"] == "ok"

        await eventually(is_safe, 60, what="the standby reports its copy")


@pytest.mark.slow
async def test_init_on_a_standby_names_each_obstacle_and_then_creates_the_slot(pair_of):
    pair = await pair_of()
    shop, source = pair.shop, pair.source
    await source.drop_slot()
    await source.execute("DROP PUBLICATION walferry")
    await pair.caught_up()
    shop.overrides["CDC_POSTGRES__DSN"] = pair.dsn_of(pair.standby)
    shop.name = "on-standby"

    refusal = await shop.output("init", "--yes", code=3)
    await source.execute(re.findall("CREATE PUBLICATION .*?;", refusal)[-1])
    await pair.caught_up()
    config = relay_of(validated(shop.settings()))
    async with await connect(source.dsn) as writer, writer.transaction():
        await writer.execute("SELECT pg_current_xact_id()")
        with pytest.raises(RequirementMissing) as waited:
            await init(config.target, config.source, slot_timeout_s=0.2)
    wake = re.search("SELECT .*?;", waited.value.hint)[0]
    creation = asyncio.create_task(shop.succeeds("init", "--yes"))

    async def is_created():
        await source.execute(wake)
        return creation.done()

    await eventually(is_created, 60, what="the slot on the standby")
    await creation

    assert await shop.run_once(1) == shop.ids()
