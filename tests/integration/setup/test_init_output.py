"""What ``cdc init`` tells an operator whom it does not ask."""

import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from tests.servers.postgres import OUTBOX

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize("options", [["--yes"], [], ["--upgrade"]], ids=str)
async def test_database_is_named_without_its_password(project, options):
    source = project.source
    given = conninfo_to_dict(source.dsn)
    password = given.get("password", "unused-secret")
    dsn = make_conninfo(source.dsn, password=password)

    printed = await project.cdc("init", *options, CDC_POSTGRES__DSN=dsn)

    assert f":{given['port']}/{source.database}" in printed
    assert password == given["user"] or password not in printed


async def test_table_without_txid_and_seq_gets_the_warning_of_the_check(project):
    await project.sql(OUTBOX)

    printed = await project.cdc("init", "--yes")

    warning = (await project.check("warning"))["postgres.track_commit_timestamp"]
    detail, remedy = warning.strip().split(" -> ")
    assert detail in printed
    assert remedy in printed
    assert detail in await project.cdc("init", "--print")
    assert detail not in await project.cdc(*remedy.split("`")[1].split()[1:])
    assert detail not in await project.cdc("init")


async def test_new_table_gets_no_warning(project):
    assert "warning" not in await project.cdc("init", "--yes")
