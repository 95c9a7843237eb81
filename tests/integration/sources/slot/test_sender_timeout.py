"""The ``wal_sender_timeout`` of the relay's own session."""

import json
from uuid import uuid4

import pytest
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from cdc.table.catalog.server import read_sender_timeout
from tests.relays.to_file import FileRelay
from walferry_base.postgres import Target, connect

pytestmark = pytest.mark.postgres


@pytest.fixture
async def role(source_of):
    """A database, and a role with no settings that may replicate."""
    source, name = await source_of("18"), f"relay_{uuid4().hex}"
    await source.execute(f"CREATE ROLE {name} LOGIN REPLICATION")
    yield source, name
    await source.execute(f"DROP ROLE {name}")


async def in_force_s(dsn):
    target = Target(dsn=SecretStr(dsn))
    async with await connect(target, replication=True) as replication:
        return (await read_sender_timeout(replication)).seconds


async def test_only_a_value_that_is_meant_for_everyone_is_capped(role):
    source, name = role
    dsn = make_conninfo(source.dsn, user=name)
    database = f"DATABASE {source.database}"

    for scope, value, expected_s in [
        (database, "0", 60),
        (database, "10min", 60),
        (database, "1500ms", 1.5),
        (f"ROLE {name}", "10min", 600),
        (f"ROLE {name} IN {database}", "0", 0),
    ]:
        await source.execute(f"ALTER {scope} SET wal_sender_timeout = '{value}'")
        assert await in_force_s(dsn) == expected_s, (scope, value)
    assert (
        await in_force_s(make_conninfo(dsn, options="-cwal_sender_timeout=5min")) == 300
    )


async def test_check_judges_the_value_in_force(role, tmp_path):
    source, name = role
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    dsn, database = make_conninfo(source.dsn, user=name), f"DATABASE {source.database}"

    async def finding():
        _code, out, _err = await shop.cdc("check", "--json", CDC_POSTGRES__DSN=dsn)
        results = {result["name"]: result for result in json.loads(out)}
        return results["postgres.wal_sender_timeout"]

    await source.execute(f"ALTER {database} SET wal_sender_timeout = 0")
    assert (await finding())["status"] == "ok"

    await source.execute(f"ALTER ROLE {name} IN {database} SET wal_sender_timeout = 0")
    found = await finding()
    assert found["status"] == "warning"
    await source.execute(found["remedy"])
    assert await in_force_s(dsn) == 60
