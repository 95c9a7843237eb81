"""Helpers that load tables and attach them to a partitioned outbox."""

import json

PARTITIONED = """
CREATE TABLE outbox (
    id uuid DEFAULT gen_random_uuid(), aggregatetype text, aggregateid text, type text,
    payload jsonb, headers jsonb, created_at timestamptz DEFAULT now()
) PARTITION BY RANGE (created_at);
CREATE TABLE recent PARTITION OF outbox FOR VALUES FROM ('2020-01-01') TO (MAXVALUE)
"""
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


async def prune(relay):
    arguments = "prune", "--keep", "0s", "--yes", "--json"
    return json.loads(await relay.succeeds(*arguments))[0]
