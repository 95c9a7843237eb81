"""Helpers that load tables and attach them to a partitioned outbox."""

import json

from tests.servers.postgres import connect

PARTITIONED = """
CREATE TABLE outbox (
    id uuid DEFAULT gen_random_uuid(), aggregatetype text, aggregateid text, type text,
    payload jsonb, headers jsonb, created_at timestamptz DEFAULT now()
) PARTITION BY RANGE (created_at);
CREATE TABLE recent PARTITION OF outbox FOR VALUES FROM ('2020-01-01') TO (MAXVALUE)
"""
INSERT = (
    "INSERT INTO {} (aggregatetype, aggregateid, type, created_at)"
    " VALUES ('order', 'late', 'created', '2000-06-01') RETURNING id::text"
)
ROWS = "SELECT coalesce(array_agg(id::text), '{}') FROM outbox"


async def load(connection, year):
    """Create a table with one row, and return the row's id."""
    await connection.execute(f"CREATE TABLE y{year} (LIKE outbox INCLUDING DEFAULTS)")
    cursor = await connection.execute(
        f"INSERT INTO y{year} (aggregatetype, aggregateid, type, created_at)"
        f" VALUES ('order', 'old', 'created', '{year}-06-01') RETURNING id::text"
    )
    return (await cursor.fetchone())["id"]


def attach(year):
    return (
        f"ALTER TABLE outbox ATTACH PARTITION y{year}"
        f" FOR VALUES FROM ('{year}-01-01') TO ('{year + 1}-01-01')"
    )


async def create_load_and_attach(source, year):
    """Do all that in one transaction; return the id of a row from a savepoint."""
    async with await connect(source.dsn) as migration, migration.transaction():
        await load(migration, year)
        async with migration.transaction():
            cursor = await migration.execute(INSERT.format(f"y{year}"))
            row = (await cursor.fetchone())["id"]
        await migration.execute(attach(year))
    return row


async def assert_kept_until_replayed(relay, row):
    await relay.run_once(1)
    done = await prune(relay)
    assert row in await relay.source.value(ROWS)
    await relay.follow(done["remedy"])
    assert relay.ids().count(row) == 1


async def prune(relay):
    arguments = "prune", "--keep", "0s", "--yes", "--json"
    return json.loads(await relay.succeeds(*arguments))[0]
