"""A backlog is counted and read in steps, in the order of one large query."""

from contextlib import closing

import pytest
from pydantic import SecretStr

from cdc.errors import PollMismatch
from cdc.outbox import TableName
from cdc.sources.polling.queries.messages import Framer
from cdc.sources.polling.queries.outbox import ONE_QUERY_ROWS, count_in_steps, describe
from cdc.sources.polling.queries.pages import Pages
from cdc.sources.polling.queries.poll import BEFORE_ALL, Poll
from cdc.sources.polling.queries.receipt_store import ReceiptStore
from cdc.sources.polling.queries.transactions import STEP_ROWS
from cdc.sources.polling.queries.values import literal
from cdc.sources.polling.streaming.reader import PollReader
from cdc.table.catalog.tables import read_tables
from cdc.wal.visibility import Visibility
from tests.integration.sources.polling.relays import initialized, insert
from tests.servers.postgres import connect
from tests.versions import with_oldest_and_newest
from tests.waiting import eventually
from walferry_base.postgres import Target
from walferry_base.postgres.connecting import connect_pooled

pytestmark = pytest.mark.postgres

SNAPSHOT = "SELECT pg_current_snapshot()::text"
RECEIPTS = ReceiptStore(TableName("public", "walferry_poll"), "pages")
BULK = """
INSERT INTO {} (aggregatetype, aggregateid, type)
SELECT 'order', 'bulk', 'created' FROM generate_series(1, {})
"""
IN_ORDER = """
SELECT string_agg(id::text, ' ' ORDER BY last, seq)
  FROM (SELECT id, seq, max(seq) OVER (PARTITION BY txid) AS last
          FROM (TABLE outbox UNION ALL TABLE more.outbox) AS events) AS ranked
"""
MOST_ROWS = """
SELECT max(rows / calls) FROM pg_stat_statements WHERE query LIKE 'COPY%%'
"""


@pytest.fixture(params=with_oldest_and_newest("18"))
def major(request):
    return request.param


@pytest.mark.parametrize("version", with_oldest_and_newest("15", "18"))
async def test_reading_a_poll_in_pages_gives_the_same_frames_as_a_single_query(
    source_of, tmp_path, monkeypatch, version
):
    monkeypatch.setattr("cdc.sources.polling.queries.transactions.STEP_ROWS", 3)
    source = await source_of(version)
    await source.execute("CREATE SCHEMA more")
    names = [TableName("public", "outbox"), TableName("more", "outbox")]
    await initialized(source, tmp_path, CDC_OUTBOX__TABLES=",".join(map(str, names)))
    target = Target(dsn=SecretStr(source.dsn))
    async with (
        await connect(source.dsn) as early,
        await connect(source.dsn) as late,
        await connect_pooled(target) as connection,
    ):

        async def snapshot():
            return Visibility.parse(await source.value(SNAPSHOT))

        # One transaction is open at the first snapshot, and another at the second.
        await early.execute("BEGIN")
        await insert(early, 7)
        await source.insert_event()
        prev = await snapshot()
        await source.execute(BULK.format("outbox", 2))
        await late.execute("BEGIN")
        await insert(late, 4)
        for table, rows in ("outbox", 1), ("more.outbox", 3), ("outbox", 2):
            await source.execute(BULK.format(table, rows))
        await source.execute(";".join(BULK.format(name, 4) for name in names * 2))
        await insert(early)
        await early.execute("COMMIT")
        now = await snapshot()
        await late.execute("COMMIT")

        found = await read_tables(connection, names, "")
        tables = (await describe(connection, found)).tables
        events, max_seq = await count_in_steps(connection, tables, prev, now)
        poll = Poll(
            first=1, events=events, prev=prev, now=now, tables={}, max_seq=0, timeline=1
        )

        async def read(page_rows):
            framer, frames, reader = Framer(poll, 0), [], PollReader(target, RECEIPTS)
            with closing(Pages(connection, poll, tables)) as pages:
                if page_rows:
                    pages.shrink(await pages.after(0))
                    pages.steps.size = page_rows
                while framer.done < events:
                    page = await pages.after(framer.done)
                    assert page.span.events <= (page_rows or events)
                    framer.restart(page.span)
                    async for rows in reader.rows(page, framer.done):
                        frames += framer.frames(rows)
            await reader.close()
            return frames

        assert events == 32
        assert max_seq == await source.value("SELECT max(seq) FROM outbox")
        assert await read(1) == await read(3) == await read(10) == await read(None)


@pytest.mark.slow
async def test_backlog_is_published_in_order_by_small_queries(
    source_of, private_postgres, tmp_path
):
    counting = {"shared_preload_libraries": "pg_stat_statements"}
    source = await source_of(server=private_postgres(settings=counting))
    await source.execute("CREATE EXTENSION pg_stat_statements; CREATE SCHEMA more")
    tables = {"CDC_OUTBOX__TABLES": "public.outbox,more.outbox"}
    async with await connect(source.dsn) as early, await connect(source.dsn) as late:
        relay = await initialized(source, tmp_path, **tables)
        # The transaction with the lowest id commits last, and another stays open.
        await early.execute("BEGIN")
        await insert(early)
        await source.execute(BULK.format("outbox", STEP_ROWS - 1))
        await late.execute("BEGIN")
        await insert(late)
        for table in ("outbox", "more.outbox", "outbox"):
            await source.execute(BULK.format(table, 2))
        await source.execute(
            BULK.format("outbox", ONE_QUERY_ROWS - 2 * STEP_ROWS + 7)
            + ";"
            + BULK.format("more.outbox", STEP_ROWS)
        )
        await insert(early)
        await early.execute("COMMIT")
        expected = (await source.value(IN_ORDER)).split()

        async with relay.process(**tables) as process:
            await process.streaming()

            async def is_published():
                count = await process.metric("walferry_events_published_total")
                return count >= len(expected)

            await eventually(is_published, 120, what="the backlog is published")
            expected += await insert(late)
            expected.insert(-1, await _first_of(late))
            await late.execute("COMMIT")
            await eventually(is_published, 20, what="the open transaction follows")

    events = relay.events()
    headers = [dict(event["headers"]) for event in events]
    positions = [one["cdc.position"] for one in headers]
    assert [event["id"] for event in events] == expected
    assert positions == sorted(set(positions))
    assert await source.value(MOST_ROWS) <= STEP_ROWS


async def _first_of(writer):
    query = "SELECT id::text FROM outbox WHERE txid = pg_current_xact_id() ORDER BY seq"
    return (await (await writer.execute(query)).fetchone())["id"]


@pytest.fixture
async def sliced(relay):
    """The pages of one transaction with seq 10, 20, ..., 60, two rows at a time."""
    source = relay.source
    await source.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, seq)"
        " SELECT 'order', '1', 'created', generate_series(10, 60, 10)"
    )
    now = Visibility.parse(await source.value(SNAPSHOT))
    poll = Poll(
        first=1, events=6, prev=BEFORE_ALL, now=now, tables={}, max_seq=60, timeline=1
    )
    async with await connect_pooled(Target(dsn=SecretStr(source.dsn))) as connection:
        found = await read_tables(connection, [TableName("public", "outbox")], "")
        tables = (await describe(connection, found)).tables
        with closing(Pages(connection, poll, tables)) as pages:
            pages.shrink(await pages.after(0))
            pages.steps.size = 2

            async def after(done):
                page = await pages.after(done)
                rows = await connection.rows(page.rows(tables, literal))
                return sorted(seq for _, seq, _ in rows)

            yield after


async def test_deleting_a_published_row_skips_no_later_row_of_a_large_transaction(
    relay, sliced
):
    assert await sliced(0) == [10, 20]
    await relay.source.execute("DELETE FROM outbox WHERE seq = 10")

    assert [await sliced(2), await sliced(4)] == [[30, 40], [50, 60]]


@pytest.mark.slow
async def test_row_with_a_copied_txid_in_a_half_read_transaction_raises_a_mismatch(
    relay, sliced
):
    """Otherwise it would take the place of the transaction's last row."""
    assert await sliced(0) == [10, 20]
    await relay.source.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, txid, seq)"
        " SELECT 'order', 'copy', 'created', txid, 35 FROM outbox LIMIT 1"
    )

    with pytest.raises(PollMismatch):
        await sliced(4)
