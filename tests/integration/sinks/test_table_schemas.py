"""The table stores need neither the schema public nor a superuser."""

import pytest
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from cdc.sinks import StoredPosition
from cdc.sinks.stores.parking_table import TableParking
from cdc.sinks.stores.position_table import TablePositions
from walferry_base.postgres import Target

pytestmark = pytest.mark.postgres

STORED = StoredPosition("relay", 1, b"{}")
PARKED = [("relay#1", b"event")]


@pytest.fixture
async def database(source_of, topic):
    """A database with the schema "App", and an ordinary role named like the topic."""
    source = await source_of()
    await source.execute(f'CREATE SCHEMA "App"; CREATE ROLE {topic} LOGIN')
    yield source
    await source.execute(f"DROP OWNED BY {topic} CASCADE; DROP ROLE {topic}")


def stores(source, role):
    target = Target(dsn=SecretStr(make_conninfo(source.dsn, user=role)))
    return TablePositions(target, fallbacks=["App"]), TableParking(
        target, fallbacks=["App"]
    )


async def store(source, role):
    positions, parking = stores(source, role)
    async with positions, parking:
        created = await positions.make() + await parking.make()
        await positions.write(STORED)
        await parking.append(PARKED)
    return created


async def stored(source, role):
    positions, parking = stores(source, role)
    async with positions, parking:
        return await positions.read("relay"), *[
            one.records async for one in parking.read()
        ]


async def run_printed_sql(source, role):
    for table in stores(source, role):
        for statement in table.setup_sql(role):
            await source.execute(statement)


@pytest.mark.parametrize(
    ("setup", "schema"),
    [
        ('GRANT ALL ON SCHEMA public, "App" TO {}', "public"),
        ('GRANT ALL ON SCHEMA "App" TO {}', "App"),
        ('DROP SCHEMA public CASCADE; GRANT ALL ON SCHEMA "App" TO {}', "App"),
        ("CREATE SCHEMA AUTHORIZATION {}", "{}"),
    ],
)
async def test_tables_are_created_in_a_schema_where_the_role_has_privileges(
    database, topic, setup, schema
):
    await database.execute(setup.format(topic))

    created = await store(database, topic)

    assert created == [
        f"table {schema.format(topic)}.walferry_{name} created"
        for name in ("position", "parked")
    ]
    assert await stored(database, topic) == (STORED, PARKED)


async def test_printed_sql_suffices_for_a_role_that_can_create_nothing(database, topic):
    await run_printed_sql(database, topic)

    assert await store(database, topic) == []
    assert await stored(database, topic) == (STORED, PARKED)


async def test_existing_tables_in_public_win_over_new_ones_in_another_schema(
    database, topic
):
    await database.execute(f"GRANT ALL ON SCHEMA public TO {topic}")
    await store(database, topic)

    await run_printed_sql(database, topic)
    await database.execute(
        """INSERT INTO "App".walferry_position VALUES ('other', 9, '{}')"""
    )

    assert await stored(database, topic) == (STORED, PARKED)
