"""A statement that the driver refuses to send is the event's failure, not an outage."""

import asyncpg
import psycopg
import pytest

from tests.services.transactions import uri
from walferry.inbox.processing.transient import is_disconnect, is_transient

pytestmark = pytest.mark.postgres


def select(placeholders):
    return f"SELECT ARRAY[{', '.join(placeholders)}]::text[]"


@pytest.mark.parametrize("prepare", [False, True])
async def test_too_many_parameters_for_psycopg(database, prepare):
    values = ["a"] * 65536
    with psycopg.connect(database.dsn) as connection:
        with pytest.raises(psycopg.OperationalError) as refused:
            connection.execute(select(["%s"] * len(values)), values, prepare=prepare)
        connection.close()
        with pytest.raises(psycopg.OperationalError) as closed:
            connection.execute("SELECT")

    assert not is_transient(refused.value)
    assert is_disconnect(closed.value)


@pytest.mark.parametrize("count", [32768, 65536])
async def test_too_many_parameters_for_asyncpg(database, count):
    query = select(f"${n + 1}" for n in range(count))
    connection = await asyncpg.connect(uri(database.dsn))
    try:
        with pytest.raises(asyncpg.InterfaceError) as refused:
            await connection.execute(query, *["a"] * count)
    finally:
        await connection.close()

    assert not is_transient(refused.value)
