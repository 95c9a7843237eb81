"""The catalog query for tables and publications agrees with the server's own views."""

lazy from collections.abc import Awaitable, Callable

import pytest
from pydantic import SecretStr

from cdc.outbox import TableName
from cdc.table.catalog.tables import Table, read_tables
from tests.servers.postgres import Source
from tests.servers.postgres import connect as connect_plainly
from walferry_base.postgres import Connection, Target, connect

pytestmark = pytest.mark.postgres

VERSIONS = [
    "15",
    "18",
    *(
        pytest.param(version, marks=pytest.mark.matrix)
        for version in ("14", "16", "17")
    ),
]
TABLES = """
CREATE TABLE public.plain
    (a int, gone int, b int, made int GENERATED ALWAYS AS (a) STORED);
ALTER TABLE public.plain DROP COLUMN gone;
CREATE TABLE public.other (a int);
CREATE UNLOGGED TABLE public.unlogged (a int);
CREATE TABLE public.parent (a int) PARTITION BY RANGE (a);
CREATE TABLE public.middle PARTITION OF public.parent FOR VALUES FROM (0) TO (9)
    PARTITION BY RANGE (a);
CREATE TABLE public.leaf PARTITION OF public.middle FOR VALUES FROM (0) TO (9);
CREATE SCHEMA apart;
CREATE TABLE apart.plain (a int);
CREATE TABLE apart.of_public PARTITION OF public.parent FOR VALUES FROM (10) TO (19)
"""
NAMES = [
    TableName(*name.split("."))
    for name in (
        "public.plain",
        "public.other",
        "public.unlogged",
        "public.parent",
        "public.middle",
        "public.leaf",
        "apart.plain",
        "apart.of_public",
        "public.missing",
    )
]
PLAIN = ("public", "plain")
PUBLICATIONS = {
    "": 140000,
    "FOR TABLE public.plain": 140000,
    "FOR TABLE public.parent": 140000,
    "FOR TABLE public.middle": 140000,
    "FOR TABLE public.leaf, public.other": 140000,
    "FOR ALL TABLES": 140000,
    "FOR TABLES IN SCHEMA public": 150000,
    "FOR TABLES IN SCHEMA apart, TABLE public.plain": 150000,
    "FOR TABLE public.plain (b) WHERE (b > 1)": 150000,
    "FOR TABLE public.plain (a, made)": 180000,
}


@pytest.mark.parametrize("version", VERSIONS)
async def test_publication_contents_match_server(
    source_of: Callable[..., Awaitable[Source]], version: str
) -> None:
    source = await source_of(version)
    for statement in TABLES.split(";"):
        await source.execute(statement)
    await source.execute("SET jit = off")  # JIT adds a second to each query of the view
    async with await connect(Target(dsn=SecretStr(source.dsn))) as connection:
        number = connection.info.server_version
        for publication in (
            one for one, since in PUBLICATIONS.items() if number >= since
        ):
            for options in _options(number):
                await source.execute(f"CREATE PUBLICATION p {publication} {options}")
                found = {
                    (table.schema, table.name): _sent(table)
                    for table in await _read(connection, row_filters=True)
                    if table.is_published
                }
                assert found == await _said(source, number), (publication, options)
                await source.execute("DROP PUBLICATION p")


async def test_locked_table_does_not_block_query(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    source = await source_of("18")
    for statement in TABLES.split(";"):
        await source.execute(statement)
    await source.execute(
        "CREATE PUBLICATION p FOR TABLE public.plain WHERE (b > 1), public.parent"
    )
    async with await connect_plainly(source.dsn) as migration, migration.transaction():
        await migration.execute("LOCK TABLE public.plain, public.parent")

        async with await connect(Target(dsn=SecretStr(source.dsn))) as connection:
            tables = await _read(connection, row_filters=False)

    assert [table.is_published for table in tables[:2]] == [True, False]


def _options(version: int) -> list[str]:
    options = [
        "WITH (publish_via_partition_root = true)",
        "WITH (publish_via_partition_root = false)",
    ]
    if version >= 180000:
        options.append("WITH (publish_generated_columns = stored)")
    return options


async def _read(connection: Connection, *, row_filters: bool) -> list[Table]:
    return await read_tables(connection, NAMES, "p", row_filters=row_filters)


def _sent(table: Table) -> tuple[set[str], str | None]:
    columns = table.columns.values()
    return {column.name for column in columns if column.is_published}, table.row_filter


async def _said(
    source: Source, version: int
) -> dict[tuple[str, str], tuple[set[str], str | None]]:
    rows = await source.fetch("SELECT * FROM pg_publication_tables")
    if version < 150000:
        # This view lists no columns: all are sent, except generated ones.
        return {
            (schema, table): ({"a", "b"} if (schema, table) == PLAIN else {"a"}, None)
            for schema, table in ((row["schemaname"], row["tablename"]) for row in rows)
        }
    # Up to Postgres 15 the view lists generated columns, although no server before 18
    # sends them.
    never = {"made"} if version < 160000 else set()
    return {
        (row["schemaname"], row["tablename"]): (
            set(row["attnames"]) - never,
            row["rowfilter"],
        )
        for row in rows
    }
