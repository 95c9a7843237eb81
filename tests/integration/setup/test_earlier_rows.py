"""``cdc init`` never starts a relay after rows that nobody has decided about."""

import asyncio
import json
import re
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from cdc.embedded import EmbeddedRelay
from cdc.errors import SettingsError
from cdc.testing import MemorySink
from tests.integration.setup.test_check_and_print import as_dba
from tests.relays.process import RelayProcess, cdc
from tests.servers.postgres import OUTBOX
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

USAGE = 2
INSERT = (
    "INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload)"
    " VALUES (gen_random_uuid(), 'order', '1', 'Placed', '{}')"
)
both_sources = pytest.mark.parametrize("kind", ["slot", "polling"])


@pytest.fixture(autouse=True)
async def _unanswered(project):
    del project.settings["CDC_SNAPSHOT"]
    await project.sql(OUTBOX)


async def assert_asks(project, *arguments, **settings):
    printed = await project.cdc("init", *arguments, code=USAGE, **settings)
    assert "CDC_SNAPSHOT=never" in printed
    return printed


async def script_of(project):
    code, out, err = await cdc("init", "--print", settings=project.settings)
    assert code == 0, err
    return out


async def has_start(project):
    if await project.source.slot_row() is not None:
        return True
    fetch = project.source.fetch
    return bool(
        await fetch("SELECT FROM pg_class WHERE relname = 'walferry_poll'")
        and await fetch("SELECT name FROM walferry_poll")
    )


def payloads():
    file = Path("events.jsonl")
    lines = file.read_text("utf-8").split("\n")[:-1] if file.exists() else []
    return [int(json.loads(line)["value"]) for line in lines]


async def published(project, count):
    async with RelayProcess(project.settings) as relay:
        await eventually(lambda: len(payloads()) >= count, 60)
        assert await relay.stop() == 0
    return payloads()


async def waits_for_a_transaction(project):
    return await project.source.fetch(
        "SELECT pid FROM pg_stat_activity"
        " WHERE datname = current_database() AND wait_event_type = 'Lock'"
    )


@both_sources
@pytest.mark.parametrize(("answer", "expected"), [("outbox", [1, 2]), ("never", [2])])
async def test_each_answer_does_what_the_question_says(project, kind, answer, expected):
    project.settings["CDC_SOURCE"] = kind
    await project.sql(INSERT.format(1))

    assert f"CDC_SNAPSHOT={answer}" in await assert_asks(project, "--yes")
    assert not await has_start(project)

    await project.cdc("init", "--yes", CDC_SNAPSHOT=answer)
    await project.sql(INSERT.format(2))
    if answer == "outbox":
        project.settings["CDC_SNAPSHOT"] = answer
    assert await published(project, len(expected)) == expected


@both_sources
async def test_relay_that_is_set_up_is_not_asked(project, kind):
    project.settings["CDC_SOURCE"] = kind
    await project.cdc("init", "--yes")
    await project.sql(INSERT.format(1))

    await project.cdc("init", "--yes")
    await project.cdc("init", "--print")


async def test_polling_asks_before_it_alters_the_table(project):
    await project.sql(INSERT.format(1))

    await assert_asks(project, "--yes", CDC_SOURCE="polling")

    (row,) = await project.source.fetch("SELECT * FROM outbox")
    assert "txid" not in row


@both_sources
async def test_row_that_commits_while_the_command_waits(project, kind):
    project.settings["CDC_SOURCE"] = kind
    async with await psycopg.AsyncConnection.connect(project.source.dsn) as writer:
        await writer.execute(INSERT.format(1))
        command = asyncio.create_task(assert_asks(project, "--yes"))
        await eventually(lambda: waits_for_a_transaction(project), 60)

    await command
    assert not await has_start(project)


async def test_found_slot_is_not_advanced_past_a_row_that_commits_meanwhile(project):
    source = project.source
    await source.create_slot()
    before = (await source.slot_row())["confirmed_flush_lsn"]
    async with await psycopg.AsyncConnection.connect(source.dsn) as writer:
        await writer.execute(INSERT.format(1))
        command = asyncio.create_task(assert_asks(project, "--yes"))
        await eventually(lambda: source.fetch("SELECT oid FROM pg_publication"), 60)

    await command
    assert (await source.slot_row())["confirmed_flush_lsn"] == before


async def test_killed_command_leaves_no_slot_for_its_retry_to_find(project):
    async def has_no_slot():
        return await project.source.slot_row() is None

    async with await psycopg.AsyncConnection.connect(project.source.dsn) as writer:
        await writer.execute(INSERT.format(1))
        command = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "cdc.cli", "init", "--yes", env=project.settings
        )
        await eventually(project.source.slot_row, 60)
        command.kill()
        await command.wait()
        await eventually(has_no_slot)


@both_sources
async def test_script_asks_when_it_is_printed_and_when_it_is_run(project, kind, capfd):
    project.settings["CDC_SOURCE"] = kind
    script = await script_of(project)
    await project.sql(INSERT.format(1))

    await assert_asks(project, "--print")
    with pytest.raises(subprocess.CalledProcessError):
        await as_dba(project, script)
    assert "CDC_SNAPSHOT=outbox" in capfd.readouterr().err
    assert not await has_start(project)


@both_sources
async def test_rows_after_the_script_need_no_answer(project, kind):
    project.settings["CDC_SOURCE"] = kind
    await as_dba(project, await script_of(project))
    await project.sql(INSERT.format(1))

    await as_dba(project, await script_of(project))
    await project.cdc("init", "--yes")

    assert await published(project, 1) == [1]


async def test_relay_without_a_position_is_not_asked_after_a_crash(project):
    project.settings["CDC_JSONL__PATH"] = "-"
    await project.cdc("init", "--yes")
    await project.sql(INSERT.format(1))
    slot = project.source.slot

    async def has_passed_the_row():
        await project.sql("CHECKPOINT")
        await project.source.fetch(
            f"SELECT pg_replication_slot_advance('{slot}', pg_current_wal_lsn())"
        )
        return await project.source.fetch(
            "SELECT 1 FROM outbox, pg_replication_slots"
            f" WHERE slot_name = '{slot}' AND age(outbox.xmin) > age(catalog_xmin)"
        )

    await eventually(has_passed_the_row)
    # A crash or failover resets them too.
    await project.sql(f"SELECT pg_stat_reset_replication_slot('{slot}')")

    await project.cdc("init", "--yes")


@pytest.mark.parametrize("is_published", [True, False])
async def test_slot_that_lacks_rows_is_kept(project, is_published):
    source = project.source
    if is_published:
        await project.sql(f"CREATE PUBLICATION {source.publication} FOR TABLE outbox")
        await project.sql(INSERT.format(1))
        await source.create_slot()
    else:
        await source.create_slot()
        await project.sql(INSERT.format(1))

    asked = await assert_asks(project, "--yes")
    (remedy,) = re.findall("`cdc (recover.*?)`", asked)

    assert await source.slot_row() is not None
    await project.cdc("init", "--yes", CDC_SNAPSHOT="never")
    await project.sql(INSERT.format(2))
    assert await published(project, 1) == [2]
    await project.cdc(*remedy.split(), "--yes")
    assert 1 in payloads()


async def test_role_that_cannot_read_the_table_is_asked_once_it_was_written_to(
    project, plain_role
):
    del plain_role
    await project.cdc("init", "--print")
    await project.sql(INSERT.format(1))

    await assert_asks(project, "--print")


@both_sources
async def test_embedded_relay_raises_with_both_answers(project, kind):
    await project.sql(INSERT.format(1))
    source = project.source
    settings = {"CDC_POSTGRES__DSN": source.dsn, "CDC_SLOT__NAME": source.slot}
    relay = EmbeddedRelay(settings | {"CDC_SOURCE": kind}, sink=MemorySink(), init=True)

    with pytest.raises(SettingsError, match=r"=outbox.*=never"):
        await asyncio.to_thread(relay.start)

    assert not await has_start(project)
