"""The commands agree with each other, and escape text that comes from the server."""

import asyncio
import re
import sys

import pytest
from psycopg import sql

from slots import catalog
from slots.state.parameters import set_wal_limit
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


async def test_slots_check_list_and_watch_agree_on_a_stuck_consumer(stage, slots):
    await catalog.create_slot(stage.admin, "stuck")
    await stage.consumer("stuck")
    await stage.write(20)
    # The threshold is longer than any command's own sample.
    options = "stuck", "--limit", "no_progress=:2s", "--limit", "time_to_loss=off"

    async def is_critical():
        await stage.write(1)
        return await slots(stage.target, "check", *options, "--sample", "0.2") == 2

    await eventually(is_critical)
    assert "confirmed nothing" in slots.out
    listed = await slots.json(stage.target, "list", *options)
    assert listed["slots"][0]["verdict"] == "critical"
    watch = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "slots.cli", "watch", *options, "--once"),
        *("--interval", "0.2", "--dsn", stage.server.dsn()),
        stdout=asyncio.subprocess.PIPE,
    )
    assert b" stuck critical " in (await watch.communicate())[0]


async def test_names_from_the_server_are_escaped_and_remedies_run(stage, slots):
    name = "[/b]\x1b]0;x\x07'; --"
    await catalog.create_slot(stage.admin, "a")
    role = sql.Identifier(name)
    await stage.admin.execute(sql.SQL("CREATE ROLE {} SUPERUSER").format(role))
    session = await stage.begin_write()
    await session.execute(sql.SQL("SET ROLE {}").format(role))
    await session.execute(sql.SQL("PREPARE TRANSACTION {}").format(name))
    await stage.write(3)
    await stage.confirm_all("a")

    assert await slots(stage.target, "why", "a", "--sample", "0") == 0

    await stage.admin.execute(re.search("(ROLLBACK PREPARED .*) in", slots.out)[1])
    await stage.admin.execute(sql.SQL("DROP ROLE {}").format(role))
    assert r"user [/b]\x1b]0;x\x07" in slots.out
    assert "\x1b" not in slots.out


async def test_each_printed_statement_runs_as_a_single_query(stage):
    for statement in set_wal_limit(512 << 20, can_alter_system=True).split(
        "then, separately:"
    ):
        await stage.admin.execute(statement)

    applied = """SELECT setting FROM pg_catalog.pg_file_settings
                  WHERE name = 'max_slot_wal_keep_size' AND sourcefile ~ 'auto'"""
    assert await stage.admin.rows(applied) == [("512MB",)]
