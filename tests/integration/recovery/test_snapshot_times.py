"""A stored snapshot is dated no earlier than the rows that it sees.

After a major upgrade, `cdc recover` publishes every row that is newer than that time.
A lock delays each query between its start and its snapshot, as a busy server does.
"""

import asyncio

import pytest
from pydantic import SecretStr

from cdc.outbox import TableName
from cdc.sources.polling.queries.outbox import describe
from cdc.sources.polling.queries.poll_table import PollTable
from cdc.table.catalog.server_state import sample
from cdc.table.catalog.tables import read_tables
from tests.integration.sources.polling.relays import initialized
from tests.waiting import eventually
from walferry_base.postgres import Target
from walferry_base.postgres.connecting import connect_pooled

pytestmark = pytest.mark.postgres

HAS_WAITED = """
SELECT EXISTS (SELECT FROM pg_locks WHERE pid = %s
                  AND waitstart < clock_timestamp() - interval '10 ms')
"""
INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)
VALUES ('order', '1', 'created', clock_timestamp())
RETURNING xmin::text::int8, floor(extract(epoch FROM created_at) * 1000)::int8
"""


@pytest.fixture
async def source(source_of, tmp_path):
    source = await source_of("18")
    await initialized(source, tmp_path)
    return source


@pytest.fixture
async def connection(source):
    async with await connect_pooled(Target(dsn=SecretStr(source.dsn))) as connection:
        yield connection


async def insert_during(query, source, connection, *, locked):
    """Return the query's result, and the xid and time of a row inserted meanwhile."""
    async with (await source.open()).transaction():
        await source.execute(f"LOCK {locked}")
        running = asyncio.create_task(query)
        await eventually(lambda: source.value(HAS_WAITED, connection.info.backend_pid))
        (row,) = await source.fetch(INSERT)
    return await running, *row.values()


async def test_sample_is_not_older_than_a_row_that_it_sees(source, connection):
    taken, xid, created_ms = await insert_during(
        sample(connection), source, connection, locked="pg_operator"
    )

    assert xid < taken.xmax
    assert created_ms <= taken.at_ms


async def test_poll_is_not_older_than_a_row_that_it_finds(source, connection):
    name = await source.value("SELECT name FROM walferry_poll")
    polls = PollTable(connection, TableName("public", "walferry_poll"), name)
    tables = await read_tables(connection, [TableName("public", "outbox")], "")
    outbox = await describe(connection, tables)
    last = await polls.append((await polls.ends())[1], outbox, 1, even_empty=True)

    poll, _, created_ms = await insert_during(
        polls.append(last, outbox, 1), source, connection, locked="outbox"
    )

    assert poll.events == 1
    assert created_ms <= poll.sample.at_ms
