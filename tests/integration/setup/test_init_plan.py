"""``cdc init`` says what it leaves out, what it alters, and all that is missing."""

import json
import re
import shlex

import pytest

from tests.integration.setup.test_check_and_print import PUBLISHED, as_dba, insert
from tests.relays.process import RelayProcess
from tests.relays.terminal import Terminal
from tests.released.capture import CUSTOM_SINK

pytestmark = pytest.mark.postgres

TABLE = "CREATE TABLE events (id int, key text, payload jsonb{})"
INIT = "init", "--table", "events"


async def test_unpublished_columns_are_listed_with_a_working_setting(project):
    await project.sql(
        TABLE.format(", queue text, channel text, tenant text, run_at timestamptz")
    )
    await project.sql(
        "INSERT INTO events VALUES (1, 'k', '1', 'invoices', 'web', 'a', now())"
    )

    shown = await project.cdc(*INIT, code=2)
    printed = re.findall(r"(?m)^    \w.*  (CDC_.*)", shown)
    settings = dict(shlex.split(one)[0].split("=", 1) for one in printed)
    again = await project.cdc(*INIT, code=2, **settings)

    assert "run_at looks like a schedule" in shown
    assert "topic   invoices" in again
    assert "header  tenant: a" in again
    assert "header  channel: web" in again
    assert "not published" not in again


@pytest.mark.parametrize(
    ("source_kind", "change"),
    [
        ("polling", "CREATE TABLE outbox (LIKE template)"),
        ("slot", "CREATE PUBLICATION walferry"),
    ],
)
async def test_statement_that_was_not_in_the_confirmed_plan_is_not_run(
    project, source_kind, change
):
    await project.sql(
        "CREATE TABLE template (id uuid, aggregatetype text, aggregateid text,"
        " type text, payload jsonb)"
    )
    project.settings["CDC_SOURCE"] = source_kind

    async with Terminal("init", settings=project.settings) as user:
        await user.shows("[y/N]")
        await project.sql(change)
        user.type("y\n")
        assert await user.exited() == 3

    assert "has changed" in user.text
    assert " ADD " in user.text
    assert "nothing was missing" not in await project.cdc("init", "--yes")


async def test_init_shows_the_polling_columns_before_asking_for_confirmation(project):
    await project.sql(TABLE.format(""))

    shown = await project.cdc(*INIT, code=2, CDC_SOURCE="polling")

    assert "ALTER TABLE public.events ADD txid" in shown
    await project.sql("CREATE TABLE archive (a int, b text, c jsonb)")
    await project.sql("INSERT INTO archive SELECT * FROM events")


@pytest.mark.usefixtures("plain_role")
@pytest.mark.parametrize(
    ("source_kind", "missing"),
    [
        ("slot", ["CREATE TABLE", "CREATE PUBLICATION", "REPLICATION"]),
        ("polling", ["CREATE TABLE"]),
    ],
)
async def test_all_missing_privileges_are_reported_at_once(
    project, tmp_path, source_kind, missing
):
    """The sink's position table comes first, and must not hide the others."""
    (tmp_path / "own.py").write_text(CUSTOM_SINK)
    project.settings |= {
        "CDC_SOURCE": source_kind,
        "CDC_SINK": "own:Sink",
        "CDC_OUTBOX__TABLES": "public.outbox,public.second",
    }

    shown = await project.cdc("init", "--yes", code=3)

    assert [one for one in missing if one in shown] == missing
    (command,) = re.findall(r"cdc (init.* --print)", shown)
    await as_dba(project, await project.cdc(*command.split()))
    assert await project.check("failure") == {}
    assert "up to date" in await project.cdc("init", "--upgrade", "--print")
    async with RelayProcess(project.settings) as relay:
        await relay.streaming()
        await insert(project, "order", "second")
        await relay.shows(PUBLISHED, 1)


@pytest.mark.usefixtures("plain_role")
async def test_printed_sql_upgrades_a_table_that_the_role_cannot_see(project, tmp_path):
    await project.sql(
        "CREATE SCHEMA app; CREATE TABLE app.events (id int, key text, payload jsonb);"
        "INSERT INTO app.events VALUES (1, 'old', '1')"
    )
    project.settings["CDC_SOURCE"] = "polling"

    shown = await project.cdc(*INIT, "--yes", code=3)
    assert "only the owner" in shown
    assert "needs SELECT" in shown
    await as_dba(project, await project.cdc(*INIT, "--print"))
    await project.sql("INSERT INTO app.events VALUES (2, 'new', '[2]')")
    await project.cdc(*INIT, "--yes")

    async with RelayProcess(project.settings) as relay:
        await relay.shows(PUBLISHED, 1)
    (record,) = map(json.loads, (tmp_path / "events.jsonl").read_text().splitlines())
    assert record["key"] == "new"


async def test_printed_sql_extends_an_existing_setup(project):
    await project.cdc("init")
    await project.sql("CREATE TABLE second (LIKE outbox INCLUDING ALL)")
    project.settings["CDC_OUTBOX__TABLES"] = "public.outbox,public.second"

    await as_dba(project, await project.cdc("init", "--print"))

    assert await project.check("failure") == {}


async def test_printed_sql_of_a_finished_setup_also_works_on_an_empty_database(project):
    await project.cdc("init")
    script = await project.cdc("init", "--print")
    await project.source.drop_slot()
    await project.sql("DROP PUBLICATION walferry; DROP TABLE outbox")

    await as_dba(project, script)

    assert {"slot.exists", "publication.covers"} <= (await project.check("ok")).keys()


async def test_remedies_name_the_setting_that_is_wrong(project):
    await project.cdc("init")
    await project.sql("ALTER TABLE outbox ADD tenant text")
    await insert(project, "order")

    missing = await project.check(
        "failure",
        CDC_OUTBOX__COLUMNS__KEY="tenent",
        CDC_RECORD__HEADERS='{"at": "{createdat}"}',
    )
    rejected = await project.check("failure", CDC_OUTBOX__COLUMNS__ID="tenant")

    assert "CDC_OUTBOX__COLUMNS__KEY=tenant" in missing["outbox.columns"]
    assert "{created_at} in CDC_RECORD__HEADERS" in missing["outbox.columns"]
    assert "CDC_OUTBOX__COLUMNS__ID" in rejected["outbox.sample"]


@pytest.mark.parametrize("source_kind", ["slot", "polling"])
async def test_earlier_rows_of_an_orm_table_are_published_as_previewed(
    project, tmp_path, source_kind
):
    await project.sql(
        'CREATE TABLE "OutboxMessages" ("Id" int, "AggregateId" bigint, "EventType"'
        ' varchar(40), "Content" text, "Metadata" jsonb, "Attempts" int);'
        """INSERT INTO "OutboxMessages" VALUES (1, 7, 'Paid', '"é"', '{"a":"b"}', 0)"""
    )
    project.settings |= {"CDC_SOURCE": source_kind, "CDC_SNAPSHOT": "outbox"}

    shown = await project.cdc("init", "--table", "outboxmessages", "--yes")
    async with RelayProcess(project.settings) as relay:
        await relay.streaming()
        await relay.stop()

    (record,) = map(json.loads, (tmp_path / "events.jsonl").read_text().splitlines())
    assert f"topic   {record['topic']}\n    key     7\n" in shown
    assert record["key"] == "7"
    assert "é" in str(record["value"])
    assert {"id": "1", "type": "Paid", "a": "b"}.items() <= dict(
        record["headers"]
    ).items()
