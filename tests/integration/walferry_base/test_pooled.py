"""A pooled connection never leaves a transaction without an idle timeout."""

import pytest
from pydantic import SecretStr

from tests.waiting import eventually
from walferry_base.errors import PostgresError
from walferry_base.postgres import Target
from walferry_base.postgres.connecting import connect_pooled
from walferry_base.postgres.short_transactions import IDLE_LIMIT

pytestmark = pytest.mark.postgres

LIMIT = "pg_catalog.current_setting('idle_in_transaction_session_timeout')"
IS_CONNECTED = "SELECT count(*) FROM pg_stat_activity WHERE pid = %s"


async def test_statement_with_parameters_has_an_idle_timeout(source_of):
    source = await source_of("18")
    async with await connect_pooled(Target(dsn=SecretStr(source.dsn))) as connection:
        assert await connection.row(f"SELECT {LIMIT}, %s", [1]) == ("5s", 1)


async def test_idle_timeout_survives_a_failed_statement(source_of):
    source = await source_of("18")
    connection = await connect_pooled(Target(dsn=SecretStr(source.dsn)))
    pid = connection.info.backend_pid
    await connection.configure(dict.fromkeys(IDLE_LIMIT, "1s"))

    async def has_ended():
        return not await source.value(IS_CONNECTED, pid)

    async def fail_and_freeze():
        async with connection.within(None), connection.transaction("failing"):
            with pytest.raises(PostgresError):
                await connection.run("SELECT 1 / 0")
            await eventually(has_ended)

    with pytest.raises(PostgresError):
        await fail_and_freeze()
    await connection.close()
