"""A prepared query gives fresh answers, whatever else its connection is used for."""

import pytest
from pydantic import SecretStr

from tests.servers.pgbouncer import pgbouncer
from walferry_base.errors import ServerRefused
from walferry_base.postgres import Connection, Target, connect

pytestmark = pytest.mark.postgres

NEXT = b"SELECT nextval('public.numbers')"
PREPARED = "SELECT FROM pg_prepared_statements WHERE statement = %s"


@pytest.fixture
async def database(source_of):
    source = await source_of()
    await source.execute("CREATE SEQUENCE numbers")
    return source


async def test_statement_is_prepared_again_after_it_was_deallocated(database):
    async with await connect(Target(dsn=SecretStr(database.dsn))) as connection:
        answers = [await connection.prepared_text(NEXT) for _ in range(2)]
        await connection.run("DEALLOCATE ALL")
        answers.append(await connection.prepared_text(NEXT))

        assert answers == ["1", "2", "3"]
        assert len(await connection.rows(PREPARED, [NEXT.decode()])) == 1


async def test_error_of_the_query_is_raised(database):
    async with await connect(Target(dsn=SecretStr(database.dsn))) as connection:
        await connection.prepared_text(NEXT)
        await database.execute("DROP SEQUENCE numbers")

        with pytest.raises(ServerRefused):
            await connection.prepared_text(NEXT)


async def test_successive_clients_of_a_session_pooler_share_a_backend(database):
    answers = []
    async with pgbouncer(database.dsn, pool_mode="session", default_pool_size=1) as dsn:
        for _ in range(2):
            async with await Connection.connect(dsn, autocommit=True) as connection:
                answers += [await connection.prepared_text(NEXT) for _ in range(2)]

    assert answers == ["1", "2", "3", "4"]
