"""Polling adds a bounded number of entries to ``pg_stat_statements``."""

from contextlib import closing
from itertools import combinations

import pytest
from pydantic import SecretStr

from cdc.outbox import TableName
from cdc.sources.polling.queries.messages import Framer
from cdc.sources.polling.queries.outbox import count_in_steps, describe
from cdc.sources.polling.queries.pages import Pages
from cdc.sources.polling.queries.poll import BEFORE_ALL, Poll
from cdc.sources.polling.queries.receipt_store import ReceiptStore
from cdc.sources.polling.streaming.reader import PollReader
from cdc.table.catalog.tables import read_tables
from cdc.wal.visibility import Visibility
from tests.integration.sources.polling.relays import initialized
from tests.servers.postgres import connect
from walferry_base.postgres import Target
from walferry_base.postgres.connecting import connect_pooled

pytestmark = pytest.mark.postgres

INSERT = """
INSERT INTO {} (aggregatetype, aggregateid, type)
SELECT 'order', '1', 'created' FROM generate_series(1, {}) RETURNING id::text
"""
ENTRIES = "SELECT count(*) FROM pg_stat_statements WHERE query ~ '^(COPY|WITH step)'"


@pytest.fixture(params=["15", "18"])
async def source(request, source_of, private_postgres):
    settings = {"shared_preload_libraries": "pg_stat_statements"}
    server = private_postgres(request.param, settings=settings)
    source = await source_of(request.param, server=server)
    await source.execute("CREATE EXTENSION pg_stat_statements")
    return source


async def test_polls_share_their_entries_whichever_tables_they_find(source, tmp_path):
    names = [f"public.outbox_{number}" for number in range(10)]
    tables = {"CDC_OUTBOX__TABLES": ",".join(names)}
    relay = await initialized(source, tmp_path, **tables)
    async with relay.process(**tables) as process, await connect(source.dsn) as slow:
        await process.streaming()
        await relay.has(await source.value(INSERT.format(names[0], 1)))
        await source.execute("SELECT pg_stat_statements_reset()")
        for pair in combinations(names[:5], 2):
            await slow.execute("COMMIT; BEGIN; SELECT pg_current_xact_id()")
            async with await connect(source.dsn) as writer, writer.transaction():
                for name in pair:
                    cursor = await writer.execute(INSERT.format(name, 1))
            await relay.has((await cursor.fetchone())["id"])

    assert len(relay.ids()) == 21
    # A read and its receipts, each with and without transactions that were open.
    assert 2 <= await source.value(ENTRIES) <= 4


async def test_pages_of_a_backlog_share_their_entries(source, tmp_path):
    names = [TableName("public", f"outbox_{number}") for number in range(4)]
    await initialized(source, tmp_path, CDC_OUTBOX__TABLES=",".join(map(str, names)))
    for rows in 2, 6:  # a transaction fills a page, or needs three
        for pair in combinations(names, 2):
            await source.execute(";".join(INSERT.format(name, rows) for name in pair))
    now = Visibility.parse(await source.value("SELECT pg_current_snapshot()::text"))
    target = Target(dsn=SecretStr(source.dsn))
    reader = PollReader(target, ReceiptStore(TableName("public", "walferry_poll"), "a"))
    async with await connect_pooled(target) as connection:
        outbox = await describe(connection, await read_tables(connection, names, ""))
        events, _ = await count_in_steps(connection, outbox.tables, BEFORE_ALL, now)
        poll = Poll(
            first=1,
            events=events,
            prev=BEFORE_ALL,
            now=now,
            tables={},
            max_seq=0,
            timeline=1,
        )
        framer = Framer(poll, 0)
        pages = Pages(connection, poll, outbox.tables, is_tracked=outbox.is_tracked)
        with closing(pages):
            pages.shrink(await pages.after(0))
            pages.steps.size = 4
            await pages.after(0)  # counts the backlog
            await source.execute("SELECT pg_stat_statements_reset()")
            while framer.done < events:
                page = await pages.after(framer.done)
                framer.restart(page.span)
                async for chunk in reader.rows(page, framer.done):
                    framer.frames(chunk)
        await reader.close()

    assert events == 96
    # A read and its receipts, each for whole transactions and for part of one.
    assert await source.value(ENTRIES) == 4
