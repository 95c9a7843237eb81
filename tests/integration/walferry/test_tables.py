"""A service's migrations create the same outbox table as ``cdc init``."""

from typing import Any
lazy from collections.abc import Awaitable, Callable

import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from django.core.management import call_command

from tests.services.transactions import known_to_django, uri
from walferry import Inbox
from walferry.outbox import create_table
from walferry.sqlalchemy import include_name, outbox_table
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres

COLUMNS = """
SELECT column_name, data_type, is_nullable, column_default
  FROM information_schema.columns WHERE table_name = 'outbox' ORDER BY 1
"""


@pytest.fixture
async def empty(source_of: Callable[..., Awaitable[Source]]) -> Source:
    return await source_of()


async def layout(source: Source) -> list[Any]:
    return await source.fetch(COLUMNS)


async def test_django_migration_creates_and_never_drops_the_table(
    empty: Source, database: Source
) -> None:
    with known_to_django(empty.dsn) as alias:
        call_command("migrate", "walferry", database=alias, verbosity=0)
        assert await layout(empty) == await layout(database)
        call_command("makemigrations", "--check", "--dry-run", verbosity=0)
        call_command("migrate", "walferry", "zero", database=alias, verbosity=0)
    assert await layout(empty) == await layout(database)


async def test_sqlalchemy_table_matches_and_alembic_finds_no_diff(
    empty: Source, database: Source
) -> None:
    metadata = sqlalchemy.MetaData()
    outbox_table(metadata)
    engine = sqlalchemy.create_engine(uri(empty.dsn, "postgresql+psycopg"))
    with engine.begin() as connection:
        metadata.create_all(connection)
        context = MigrationContext.configure(connection)
        assert compare_metadata(context, metadata) == []
    engine.dispose()
    assert await layout(empty) == await layout(database)


async def test_alembic_keeps_the_inbox_tables(database: Source) -> None:
    await database.execute(Inbox.create_table())
    metadata = sqlalchemy.MetaData()
    outbox_table(metadata)
    engine = sqlalchemy.create_engine(uri(database.dsn, "postgresql+psycopg"))
    with engine.connect() as connection:
        context = MigrationContext.configure(
            connection, opts={"include_name": include_name}
        )
        assert compare_metadata(context, metadata) == []
    engine.dispose()


async def test_existing_table_is_left_unchanged(database: Source) -> None:
    await database.execute("ALTER TABLE outbox ADD tenant text")
    before = await layout(database)
    await database.execute(create_table())
    with known_to_django(database.dsn) as alias:
        call_command("migrate", "walferry", database=alias, verbosity=0)
    assert await layout(database) == before


def test_create_all_builds_the_outbox_on_sqlite() -> None:
    """Early 2.0 releases of SQLAlchemy omit the parentheses around a text() default."""
    metadata, engine = sqlalchemy.MetaData(), sqlalchemy.create_engine("sqlite://")
    outbox_table(metadata)

    metadata.create_all(engine)
    assert sqlalchemy.inspect(engine).get_table_names() == ["outbox"]
    engine.dispose()
