"""What ``emit()`` sends on a new connection, as the server has logged it."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest
from django.db import connections, transaction
from psycopg.types.string import StrDumper

from tests.services.transactions import LIBRARIES, known_to_django, opened, result
from walferry import Event, emit, emit_many
from walferry.connections import _forget_results
from walferry.outbox import create_table

pytestmark = pytest.mark.postgres

EVENT = "order", 1, "Placed", {"total": 12}
# Every driver converts a payload with a backslash, in a way that the domain forbids.
ESCAPED = "order", 1, "Placed", {"note": "a\nb"}
ADD_DOMAIN = (
    "CREATE DOMAIN required AS text NOT NULL;"
    " ALTER TABLE {} ADD tenant required DEFAULT 'a'"
)
LOG = "SET log_statement = 'all'; SET client_min_messages = log"
SHARING = ["psycopg", "psycopg, async", "psycopg2"]


@pytest.fixture(autouse=True)
def _empty_caches():
    """Tests reuse the names of databases."""
    _forget_results()


async def migrate(database, kind):
    """Empty the outbox and change the payload's type; return SQL that reads it."""
    await database.execute(
        f"TRUNCATE outbox; ALTER TABLE outbox ALTER payload TYPE {kind} USING NULL"
    )
    return "convert_from(payload, 'UTF8')" if kind == "bytea" else "payload"


async def payloads(database, column):
    query = f"SELECT jsonb_agg({column}::jsonb ORDER BY seq) FROM outbox"
    return await database.value(query)


def log_of(driver):
    if hasattr(driver, "notices"):  # psycopg2
        return driver.notices
    logged = []
    driver.add_notice_handler(lambda notice: logged.append(notice.message_primary))
    return logged


@pytest.mark.parametrize("name", SHARING)
async def test_only_the_first_connection_reads_the_catalog(database, name):
    counts = []
    for _ in range(3):
        async with opened(name, database.dsn) as connection:
            await result(connection.cursor().execute(LOG))
            sent = log_of(connection)
            await result(emit(connection, *EVENT, headers={"tenant": "a"}))
            counts.append(len(sent))

    assert counts == [2, 1, 1]


async def test_django_request_in_a_new_thread_sends_one_plain_insert(database):
    def request():
        with closing(connections[alias]) as connection, transaction.atomic(alias):
            connection.connection.execute(LOG)
            sent = log_of(connection.connection)
            emit(connection, *EVENT, headers={"tenant": "a"})
            return list(sent)

    with known_to_django(database.dsn) as alias:
        for _ in range(2):
            with ThreadPoolExecutor() as thread:
                sent = thread.submit(request).result()

    (insert,) = sent
    assert "SELECT" not in insert


@pytest.mark.parametrize("types_strings", [False, True])
async def test_psycopg_without_prepared_statements(database, types_strings):
    """The INSERT is plain if Postgres can infer the types, and survives a migration."""
    with psycopg.connect(database.dsn, autocommit=True, prepare_threshold=None) as db:
        if types_strings:
            db.adapters.register_dumper(str, StrDumper)
        db.execute(LOG)
        sent = log_of(db)
        for kind in ("jsonb", "bytea", "text", "json"):
            column = await migrate(database, kind)
            for event in ((*EVENT[:-1], None), ESCAPED, EVENT):
                emit(db, *event, autocommit=True)

            assert ("SELECT" in sent[-1]) is types_strings
            assert await payloads(database, column) == [None, ESCAPED[-1], EVENT[-1]]


@pytest.mark.parametrize("name", SHARING)
async def test_new_connection_survives_a_change_of_the_payload_type(database, name):
    for kind in ("jsonb", "bytea", "text", "json"):
        column = await migrate(database, kind)
        for event in (EVENT, ESCAPED):
            async with opened(name, database.dsn) as connection:
                await result(emit(connection, *event))

        assert await payloads(database, column) == [EVENT[-1], ESCAPED[-1]]


@pytest.mark.parametrize("library", LIBRARIES)
async def test_columns_are_read_again_after_a_failure(database, library):
    async with opened(library, database.dsn, begin=False) as connection:
        await result(emit(connection, *ESCAPED, autocommit=True))
        await database.execute(ADD_DOMAIN.format("outbox"))
        with pytest.raises(Exception, match="domain required"):
            await result(emit(connection, *ESCAPED, autocommit=True))
        await result(emit(connection, *ESCAPED, autocommit=True))

    assert await database.value("SELECT count(*) FROM outbox") == 2


async def test_pipeline_reads_the_columns_itself(database):
    with psycopg.connect(database.dsn) as connection:
        emit(connection, *EVENT)
    await database.execute(ADD_DOMAIN.format("outbox"))

    with psycopg.connect(database.dsn) as connection, connection.pipeline():
        emit(connection, *EVENT)

    assert await database.value("SELECT count(*) FROM outbox") == 2


@pytest.mark.parametrize("name", [*SHARING, "Django"])
async def test_databases_do_not_share_their_columns(database, source_of, name):
    other = await source_of()
    await other.execute(create_table() + ADD_DOMAIN.format("outbox"))

    for one in (database, other):
        async with opened(name, one.dsn) as connection:
            await result(emit(connection, *ESCAPED))
        assert await one.value("SELECT count(*) FROM outbox") == 1


async def test_search_paths_do_not_share_their_columns(database):
    table = "shop.outbox"
    await database.execute(
        f"CREATE SCHEMA shop; {create_table(table)} {ADD_DOMAIN.format(table)}"
    )

    for schema in ("public", "shop"):
        with psycopg.connect(database.dsn, options=f"-c search_path={schema}") as db:
            emit(db, *EVENT, table="outbox")
        assert await database.value(f"SELECT count(*) FROM {schema}.outbox") == 1


@pytest.mark.parametrize("is_bulk", [False, True])
async def test_bytes_are_not_stored_as_hex_after_a_migration_to_text(database, is_bulk):
    def write():
        event = *EVENT[:-1], b'{"total": 12}'
        if is_bulk:
            emit_many(db, [Event(*event), Event(*event)], autocommit=True)
        else:
            emit(db, *event, autocommit=True)

    with psycopg.connect(database.dsn, autocommit=True, prepare_threshold=0) as db:
        await migrate(database, "bytea")
        write()
        column = await migrate(database, "text")
        with pytest.raises(psycopg.errors.DatatypeMismatch):
            write()
        write()

    assert await payloads(database, column) == [EVENT[-1]] * (1 + is_bulk)
