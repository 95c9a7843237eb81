"""ATTACH PARTITION neither stops polling nor loses the rows that it brings."""

import asyncio
from contextlib import closing

import pytest
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from cdc.errors import PollMismatch
from cdc.outbox import TableName
from cdc.sources.polling.queries.outbox import describe
from cdc.sources.polling.queries.pages import Pages
from cdc.sources.polling.queries.poll_table import PollTable
from cdc.table.catalog.tables import read_tables
from tests.integration.retention.attaching import PARTITIONED, ROWS, attach, load, prune
from tests.integration.sources.polling.relays import COPY, initialized, insert
from tests.servers.postgres import OUTBOX, connect
from tests.versions import with_oldest_and_newest
from tests.waiting import eventually
from walferry_base.postgres import Target
from walferry_base.postgres.connecting import connect_pooled

pytestmark = pytest.mark.postgres

REQUIREMENT = 3
IS_WAITING = "SELECT EXISTS (SELECT FROM pg_locks WHERE pid = %s AND NOT granted)"


@pytest.fixture(params=with_oldest_and_newest("18"))
def major(request):
    return request.param


@pytest.fixture
async def source(source_of, major):
    source = await source_of(major)
    await source.execute(PARTITIONED)
    return source


@pytest.fixture
async def relay(source, tmp_path):
    return await initialized(source, tmp_path)


async def leave_a_poll_unfinished(relay):
    """Record a poll whose events are not published; return the id of its last one."""
    stuck = await relay.source.insert_event(headers=["not an object"])
    await relay.stops(5)
    await relay.source.execute("UPDATE outbox SET headers = NULL")
    return stuck


async def test_rows_of_a_partition_attached_mid_poll_are_not_pruned_and_can_be_replayed(
    relay,
):
    """The relay stops in the middle of a poll, and a table with rows is attached."""
    source = relay.source
    async with await connect(source.dsn) as migration:
        counted, later = await load(migration, 2000), await load(migration, 2001)
    await source.execute(attach(2000))
    stuck = await leave_a_poll_unfinished(relay)
    await source.execute(attach(2001))

    await relay.succeeds("init")
    ids = [counted, stuck, *await relay.run_once(1)]
    assert relay.ids() == ids
    done = await prune(relay)
    assert later in await source.value(ROWS)
    await relay.follow(done["remedy"])

    assert relay.ids() == [*ids, later]
    assert relay.position().epoch == 0


@pytest.mark.slow
async def test_resumed_poll_omits_a_partition_whose_attach_was_uncommitted_at_the_time(
    relay,
):
    """The ATTACH ran in a savepoint that was open when the poll was recorded."""
    source = relay.source
    async with await connect(source.dsn) as migration:
        await load(migration, 2000)
        async with migration.transaction():
            async with migration.transaction():
                await migration.execute(attach(2000))
            stuck = await leave_a_poll_unfinished(relay)

    later = await relay.run_once(1)

    assert relay.ids() == [stuck, *later]


@pytest.mark.slow
async def test_resumed_poll_includes_a_partition_that_was_detached_and_reattached(
    relay,
):
    source = relay.source
    counted = await load(await source.open(), 2000)
    await source.execute(attach(2000))
    stuck = await leave_a_poll_unfinished(relay)
    await source.execute(f"ALTER TABLE outbox DETACH PARTITION y2000; {attach(2000)}")

    later = await relay.run_once(1)

    assert relay.ids() == [counted, stuck, *later]


async def test_partition_key_may_have_a_type_that_the_role_cannot_name(
    private_postgres, source_of, major, tmp_path
):
    source = await source_of(major, server=private_postgres(major))
    await source.execute("""
        CREATE SCHEMA private; CREATE TYPE private.age AS ENUM ('old', 'new');
        CREATE TABLE outbox (
            id uuid DEFAULT gen_random_uuid(), aggregatetype text, aggregateid text,
            type text, payload jsonb, headers jsonb, created_at timestamptz,
            age private.age DEFAULT 'new') PARTITION BY LIST (age);
        CREATE TABLE recent PARTITION OF outbox FOR VALUES IN ('new')
    """)
    relay = await initialized(source, tmp_path)
    await load(await source.open(), 2000)
    stuck = await leave_a_poll_unfinished(relay)
    await source.execute("""
        CREATE ROLE poller LOGIN;
        GRANT SELECT ON outbox TO poller; GRANT ALL ON walferry_poll TO poller;
        UPDATE y2000 SET age = 'old';
        ALTER TABLE outbox ATTACH PARTITION y2000 FOR VALUES IN ('old')
    """)

    dsn = make_conninfo(source.dsn, user="poller")
    later = await relay.run_once(1, CDC_POSTGRES__DSN=dsn)

    assert relay.ids() == [stuck, *later]


@pytest.mark.slow
async def test_row_with_a_copied_txid_stops_an_unfinished_poll_despite_an_attach(relay):
    source = relay.source
    attached = await load(await source.open(), 2000)
    stuck = await leave_a_poll_unfinished(relay)
    copied = await source.value(COPY)
    await source.execute(attach(2000))

    _, remedy = await relay.stops()
    await relay.follow(remedy)
    later = await relay.run_once(1)

    assert relay.ids() == [attached, stuck, copied, *later]


@pytest.mark.slow
async def test_replay_publishes_the_attached_rows_that_an_unfinished_poll_omits(relay):
    """One transaction wrote to the new partition alone, another also to the outbox."""
    source = relay.source
    async with await connect(source.dsn) as migration, migration.transaction():
        await migration.execute("SELECT pg_current_xact_id()")
        alone = await load(await source.open(), 2000)
        mixed = await load(migration, 2001)
        first = await source.insert_event(headers=["not an object"])
        (second,) = await insert(migration)
    stuck = await leave_a_poll_unfinished(relay)
    await source.execute(f"{attach(2000)}; {attach(2001)}")

    await relay.succeeds("replay", "--unproven", "--yes")
    assert sorted(relay.ids()) == sorted([alone, mixed])
    later = await relay.run_once(1)

    assert relay.ids()[2:] == [first, second, stuck, *later]


@pytest.fixture
async def polls(relay):
    """The relay's poll table, with its last poll and its description of the outbox."""
    async with await connect_pooled(Target(dsn=SecretStr(relay.source.dsn))) as one:
        name = await relay.source.value("SELECT name FROM walferry_poll")
        table = PollTable(one, TableName("public", "walferry_poll"), name)
        found = await read_tables(one, [TableName("public", "outbox")], "")
        yield table, (await table.ends())[1], await describe(one, found)


async def test_partition_that_is_attached_while_a_poll_is_planned_is_counted(
    source, polls
):
    table, last, outbox = polls
    last = await table.append(last, outbox, 1, even_empty=True)
    await load(await source.open(), 2000)
    await source.insert_event()
    ((pid,),) = await table.connection.rows("SELECT pg_backend_pid()")

    async with await connect(source.dsn) as other, other.transaction():
        # The planner locks a partition after it has listed them all.
        await other.execute("LOCK recent")
        appending = asyncio.create_task(table.append(last, outbox, 1))
        await eventually(lambda: source.value(IS_WAITING, pid))
        await source.execute(attach(2000))

    assert (await appending).events == 2


@pytest.mark.slow
async def test_attach_that_adds_rows_to_a_half_read_transaction_raises_a_mismatch(
    source, polls
):
    table, last, outbox = polls
    async with await connect(source.dsn) as writer, writer.transaction():
        await insert(writer, 2)
        await load(writer, 2000)
        await insert(writer, 4)
    poll = await table.append(last, outbox, 1)

    with closing(Pages(table.connection, poll, outbox.tables)) as pages:
        pages.shrink(await pages.after(0))
        pages.steps.size = 2
        assert (await pages.after(0)).span.events == 2
        await source.execute(attach(2000))
        with pytest.raises(PollMismatch):
            await pages.after(2)


async def test_idle_relay_notices_that_its_outbox_has_become_a_partition(
    source_of, major, tmp_path
):
    source = await source_of(major)
    await source.execute(
        f"{OUTBOX}; ALTER TABLE outbox ADD seq bigserial,"
        " ADD txid xid8 NOT NULL DEFAULT pg_current_xact_id()"
    )
    relay = await initialized(source, tmp_path)
    async with relay.process() as process:
        await relay.has(await source.insert_event())
        await eventually(
            lambda: source.value(
                "SELECT count(*) FROM pg_stat_activity WHERE pid <> pg_backend_pid()"
                " AND datname = current_database() AND query ~ 'SELECT EXISTS .*ONLY'"
            ),
            what="the relay is idle",
        )
        await source.execute(
            "ALTER TABLE outbox RENAME TO outbox_old;"
            " CREATE TABLE outbox (LIKE outbox_old INCLUDING DEFAULTS)"
            " PARTITION BY RANGE (created_at); CREATE INDEX ON outbox (txid);"
            " ALTER TABLE outbox ATTACH PARTITION outbox_old DEFAULT"
        )

        assert await process.exited() == REQUIREMENT

    later = await source.insert_event()
    await relay.succeeds("init", "--upgrade", "--yes")
    async with relay.process():
        await relay.has(later)
