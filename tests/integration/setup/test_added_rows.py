"""A table that is added to a relay leaves no rows out unless the operator says so."""

import asyncio
import re

import psycopg
import pytest

from tests.integration.setup.test_check_and_print import as_dba
from tests.integration.setup.test_earlier_rows import (
    INSERT,
    assert_asks,
    both_sources,
    payloads,
    published,
    waits_for_a_transaction,
)
from tests.relays.process import RelayProcess
from tests.servers.postgres import OUTBOX
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

BOTH = {"CDC_OUTBOX__TABLES": "public.outbox,public.billing"}
BILLING = INSERT.replace("outbox", "billing")


@pytest.fixture(autouse=True)
async def _two_tables(project):
    del project.settings["CDC_SNAPSHOT"]
    await project.sql(OUTBOX)
    await project.sql("CREATE TABLE billing (LIKE outbox INCLUDING ALL)")


async def has_run(project, **settings):
    project.settings |= settings
    await project.cdc("init", "--yes")
    await project.sql(INSERT.format(1))
    async with RelayProcess(project.settings) as relay:
        await relay.streaming()  # a first snapshot is complete
        await eventually(lambda: payloads() == [1], 60)
        assert await relay.stop() == 0


async def warning_of_a_start(project):
    async with RelayProcess(project.settings) as relay:
        warning = await relay.logged(event="rows_not_in_stream")
        await relay.streaming()
        assert await relay.stop() == 0
    return warning


@pytest.mark.slow
@both_sources
@pytest.mark.parametrize("leftover", ["", "outbox"])
async def test_remedy_publishes_the_earlier_rows(project, kind, leftover):
    await has_run(project, CDC_SOURCE=kind, CDC_SNAPSHOT=leftover)
    await project.sql(BILLING.format(2))
    project.settings |= BOTH

    await assert_asks(project, "--print")
    asked = await assert_asks(project, "--yes")

    assert not await project.source.fetch(
        "SELECT 1 FROM pg_publication_tables WHERE tablename = 'billing' UNION ALL"
        " SELECT 1 FROM pg_attribute"
        " WHERE attrelid = 'billing'::regclass AND attname = 'txid'"
    )
    await project.cdc("init", "--yes", CDC_SNAPSHOT="never")
    await project.sql(BILLING.format(3))
    assert await published(project, 2) == [1, 3]
    await project.cdc("init", "--yes")
    (remedy,) = re.findall("`cdc (recover.*?)`", asked)
    await project.cdc(*remedy.split(), "--yes")
    assert payloads() == [1, 3, 2]


@both_sources
async def test_empty_table_needs_no_answer_even_in_a_second_run(project, kind):
    await has_run(project, CDC_SOURCE=kind)
    project.settings |= BOTH

    await project.cdc("init", "--yes")
    await project.sql(BILLING.format(2))
    await project.cdc("init", "--yes")

    assert await published(project, 2) == [1, 2]


async def test_table_that_a_migration_has_published(project):
    await has_run(project)
    await project.sql(BILLING.format(2))
    await project.sql(
        f"ALTER PUBLICATION {project.source.publication} ADD TABLE billing"
    )

    await assert_asks(project, "--yes", CDC_SLOT__TAKEOVER="true", **BOTH)


@both_sources
@pytest.mark.parametrize("path", ["events.jsonl", "-"])
async def test_relay_that_has_stored_no_run(project, kind, path):
    project.settings |= {"CDC_SOURCE": kind, "CDC_JSONL__PATH": path}
    await project.cdc("init", "--yes")
    await project.sql(BILLING.format(1))

    await assert_asks(project, "--yes", **BOTH)


@both_sources
async def test_row_that_commits_while_the_table_is_added(project, kind):
    await has_run(project, CDC_SOURCE=kind)
    async with await psycopg.AsyncConnection.connect(project.source.dsn) as writer:
        await writer.execute("LOCK billing IN SHARE UPDATE EXCLUSIVE MODE")
        await writer.execute(BILLING.format(2))
        command = asyncio.create_task(assert_asks(project, "--yes", **BOTH))
        await eventually(lambda: waits_for_a_transaction(project), 60)

    await command


@both_sources
async def test_renamed_table_is_not_new(project, kind):
    await has_run(project, CDC_SOURCE=kind)
    await project.sql("ALTER TABLE outbox RENAME TO events")

    await project.cdc("init", "--yes", CDC_OUTBOX__TABLES="public.events")


async def test_polling_relay_warns_if_a_migration_has_prepared_the_table(project):
    await has_run(project, CDC_SOURCE="polling")
    await project.sql(BILLING.format(2))
    project.settings |= BOTH
    await as_dba(project, await project.cdc("init", "--upgrade", "--print"))

    assert "public.billing" in (await warning_of_a_start(project))["reason"]


async def test_first_start_warns_of_rows_from_before_a_migrations_slot(project):
    source = project.source
    await project.sql(f"CREATE PUBLICATION {source.publication} FOR TABLE outbox")
    await project.sql(INSERT.format(1))
    await source.create_slot()

    warning = await warning_of_a_start(project)

    await project.cdc(*warning["remedy"].rpartition("cdc ")[2].split(), "--yes")
    assert payloads() == [1]
