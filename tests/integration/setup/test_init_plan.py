"""``cdc init`` says what it leaves out, what it alters, and all that is missing."""

import re
import shlex

import pytest

from tests.integration.setup.test_check_and_print import as_dba

pytestmark = pytest.mark.postgres

TABLE = "CREATE TABLE events (id int, key text, payload jsonb{})"
INIT = "init", "--table", "events"


async def test_unpublished_columns_are_listed_with_a_working_setting(project):
    await project.sql(TABLE.format(", queue text, tenant text, run_at timestamptz"))
    await project.sql("INSERT INTO events VALUES (1, 'k', '1', 'invoices', 'a', now())")

    shown = await project.cdc(*INIT, code=2)
    printed = re.findall(r"(?:queue|tenant) +(CDC_.*)", shown)
    settings = dict(shlex.split(one)[0].split("=", 1) for one in printed)
    again = await project.cdc(*INIT, code=2, **settings)

    assert "run_at looks like a schedule" in shown
    assert "topic   invoices" in again
    assert "header  tenant: a" in again


async def test_polling_shows_its_new_columns_before_asking(project):
    await project.sql(TABLE.format(""))

    shown = await project.cdc(*INIT, code=2, CDC_SOURCE="polling")

    assert "ALTER TABLE public.events ADD txid" in shown
    await project.sql("CREATE TABLE archive (a int, b text, c jsonb)")
    await project.sql("INSERT INTO archive SELECT * FROM events")


@pytest.mark.usefixtures("plain_role")
async def test_all_missing_privileges_are_reported_at_once(project):
    shown = await project.cdc("init", "--yes", code=3)

    for missing in ("CREATE TABLE", "CREATE PUBLICATION", "REPLICATION"):
        assert missing in shown
    (command,) = re.findall(r"cdc (init.* --print)", shown)
    await as_dba(project, await project.cdc(*command.split()))
    assert await project.check("failure") == {}
