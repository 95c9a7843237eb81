"""A recovery that keeps the slot loses no event, and keeps each key in order.

It accepts the gap in the stream, and then replays the rows that the slot lacks.
"""

import asyncio
import re
import signal
from contextlib import asynccontextmanager

import pytest

from tests.integration.recovery.test_changed_publication import (
    REAPPLY,
    RETENTION,
    deleted_event,
    omitted_event,
)
from tests.integration.recovery.test_recover import (
    delivered,
    kept_rows,
    recover,
)
from tests.relays import warm
from tests.relays.harness import OPERATOR, Relay
from tests.relays.process import one_leads
from tests.relays.to_file import FileRelay
from tests.servers.postgres import OUTBOX, connect
from tests.servers.receiver import Receiver
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

REQUIREMENT = 3
REMOVE = "ALTER PUBLICATION walferry DROP TABLE outbox"
ADD = "ALTER PUBLICATION walferry ADD TABLE outbox"
PARTITIONED = """
CREATE TABLE outbox (
    id uuid NOT NULL DEFAULT gen_random_uuid(), aggregatetype text NOT NULL,
    aggregateid text NOT NULL, type text NOT NULL, payload jsonb, headers jsonb,
    created_at timestamptz NOT NULL DEFAULT now()
) PARTITION BY RANGE (created_at);
CREATE TABLE outbox_rest PARTITION OF outbox DEFAULT
"""
ATTACH = """
ALTER TABLE outbox RENAME TO outbox_old;
CREATE TABLE outbox (LIKE outbox_old INCLUDING DEFAULTS)
    PARTITION BY RANGE (created_at);
ALTER TABLE outbox ATTACH PARTITION outbox_old DEFAULT
"""
SERIAL = OUTBOX.replace("payload jsonb", "payload jsonb, number bigserial")


@pytest.fixture
async def shop(source_of, tmp_path):
    source = await source_of("18")
    return FileRelay(source=source, path=tmp_path / "events", overrides={**RETENTION})


class Endpoint(Receiver):
    """Holds back its responses to new events while ``is_open`` is cleared."""

    def __init__(self):
        super().__init__()
        self.is_open = asyncio.Event()
        self.is_open.set()

    async def respond(self, seen):
        if seen.headers["webhook-id"] not in self.ids:
            await self.is_open.wait()


@pytest.fixture
async def endpoint():
    async with Endpoint().listening() as listening:
        yield listening


@pytest.fixture
async def http_shop(source_of, endpoint):
    """Return a relay that has run once, to a sink that cannot be read back."""
    sink = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": endpoint.url}
    relay = Relay(source=await source_of("18"), overrides=RETENTION | sink)
    await relay.succeeds("init", "--yes")
    async with relay.process() as process:
        await process.streaming()
        assert await process.stop() == 0
    return relay


@asynccontextmanager
async def transaction(source, first="SELECT"):
    """Yield a connection in an open transaction, and commit at the end."""
    async with await connect(source.dsn) as connection:
        await connection.execute(f"BEGIN; {first}")
        yield connection
        await connection.execute("COMMIT")


async def emit(connection, key="1", table="outbox"):
    cursor = await connection.execute(
        f"INSERT INTO {table} (aggregatetype, aggregateid, type)"
        " VALUES ('order', %s, 'Placed') RETURNING id::text",
        [key],
    )
    return (await cursor.fetchone())["id"]


async def until_command_waits(source):
    await eventually(
        lambda: source.value(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
            " AND pid <> pg_backend_pid() AND query LIKE '%%pg_prepared_xacts%%FROM"
            " writes%%'"
        ),
        what="the command waits for writers",
    )


async def test_rows_that_the_slot_has_under_a_partitions_name_are_published(shop):
    source = shop.source
    await source.execute(PARTITIONED)
    await shop.succeeds("init", "--upgrade", "--yes")
    await delivered(shop)
    ids = [await source.insert_event()]
    await source.execute(
        "DROP PUBLICATION walferry; CREATE PUBLICATION walferry FOR TABLE outbox"
    )
    ids.append(await source.insert_event())
    await source.execute(
        "ALTER PUBLICATION walferry SET (publish_via_partition_root = true)"
    )
    ids.append(await source.insert_event())

    assert "3 events" in await shop.output("destroy", "--yes", code=OPERATOR)
    assert "The slot is kept" in await shop.succeeds("recover", "--yes")

    later = await shop.run_once(1)
    assert shop.ids() == [*ids, *later]


@pytest.mark.parametrize(
    ("version", "plugin"), [("18", "pgoutput"), ("15", "wal2json")]
)
async def test_outbox_that_becomes_a_partition_loses_and_repeats_nothing(
    source_of, tmp_path, version, plugin
):
    source = await source_of(version, plugin)
    shop = FileRelay(source=source, path=tmp_path / "events", overrides=RETENTION)
    await source.execute(OUTBOX)
    await shop.succeeds("init", "--yes")
    ids = [*await shop.run_once(1), await source.insert_event(key="waiting")]
    await source.execute(ATTACH)
    ids.append(await source.insert_event())
    await shop.cdc("init", "--yes")
    ids.append(await source.insert_event())

    await shop.succeeds("recover", "--yes")

    later = await shop.run_once(1)
    assert sorted(shop.ids()) == sorted([*ids, *later])


async def test_wal2json_takes_no_row_of_an_attached_outbox_for_a_copy(
    source_of, tmp_path
):
    """A row from a savepoint never looks like one, so it would arrive last."""
    source = await source_of("15", "wal2json")
    shop = FileRelay(source=source, path=tmp_path / "events", overrides=RETENTION)
    await source.execute(OUTBOX)
    await shop.succeeds("init", "--yes")
    ids = await shop.run_once(1)
    await source.execute(ATTACH)
    for first in ["SELECT", "SAVEPOINT request"] * 2:
        async with transaction(source, first) as request:
            ids.append(await emit(request))

    await shop.succeeds("recover", "--yes")

    later = await shop.run_once(1)
    assert shop.ids() == [*ids, *later]


async def test_recovery_waits_for_a_job_that_wrote_while_the_table_was_omitted(shop):
    source = shop.source
    await shop.succeeds("init", "--yes")
    await delivered(shop)
    await source.execute(REMOVE)
    async with transaction(source) as job:
        omitted = await emit(job)
        await source.execute(ADD)
        before = shop.position()
        command = asyncio.create_task(shop.succeeds("recover", "--yes"))
        await until_command_waits(source)
        assert shop.position() == before

    await command

    later = await shop.run_once(1)
    assert shop.ids() == [omitted, *later]


async def move_slot(source):
    await deleted_event(source)
    await source.advance_slot()
    await source.execute("DELETE FROM outbox")


async def rebuild_table(source):
    await source.execute(
        f"ALTER TABLE outbox RENAME TO outbox_old; {PARTITIONED}; {ADD}"
    )


@pytest.mark.parametrize("incident", [omitted_event, move_slot, rebuild_table])
async def test_writer_that_outlasts_the_wait_is_named_and_nothing_changes(
    shop, incident
):
    source = shop.source
    await shop.succeeds("init", "--yes")
    await delivered(shop)
    await incident(source)
    before = shop.position(), await source.slot_at_rest()
    async with (
        transaction(source, "CREATE TABLE elsewhere ()"),
        transaction(source, "SAVEPOINT request") as job,
    ):
        event_id = await emit(job)

        printed = await shop.output(
            "recover", "--yes", "--wait", "1s", code=REQUIREMENT
        )

        assert re.findall(r"pid (\d+)", printed) == [str(job.info.backend_pid)]
        assert (shop.position(), await source.slot_at_rest()) == before
        command = asyncio.create_task(
            shop.follow(re.findall(r"cdc recover .*", printed)[-1])
        )
        await until_command_waits(source)

    await command
    await shop.run_once(1)
    assert shop.ids().count(event_id) == 1


async def test_skipping_waits_for_no_writer(shop):
    await shop.succeeds("init", "--yes")
    await delivered(shop)
    await omitted_event(shop.source)
    async with transaction(shop.source) as job:
        await emit(job)

        await shop.succeeds("recover", "--skip-missing", "--yes")

    assert not shop.position().losses.listed


async def test_busy_writers_leave_no_row_unproven(shop):
    source, ids, is_over = shop.source, [], asyncio.Event()
    await shop.succeeds("init", "--yes")
    await delivered(shop)

    async def write():
        """Keep one transaction open at all times, and none for long."""
        async with await connect(source.dsn) as a, await connect(source.dsn) as b:
            while not is_over.is_set():
                await a.execute("BEGIN")
                ids.append(await emit(a))
                await b.execute("SELECT pg_sleep(0.05); COMMIT")
                a, b = b, a  # noqa: PLW2901
            await b.execute("COMMIT")

    async with asyncio.TaskGroup() as group:
        group.create_task(write())
        await omitted_event(source)
        await shop.succeeds("recover", "--yes")
        is_over.set()

    async with shop.process():
        await shop.has(*ids)
    assert [table.gaps for table in shop.position().coverage.covered] == [()]
    assert await kept_rows(shop) == 0


async def interrupt_recovery(shop, endpoint, number=signal.SIGKILL, *options):
    """End ``cdc recover`` while it waits for the response to a new event."""

    def is_waiting():
        sent = {seen.headers["webhook-id"] for seen in endpoint.requests}
        return sent - set(endpoint.ids)

    endpoint.is_open.clear()
    command = await warm.start(
        "cdc.cli", ["recover", "--yes", *options], shop.settings()
    )
    await eventually(is_waiting, what="the recovery publishes")
    command.send_signal(number)
    await command.communicate()
    endpoint.is_open.set()


async def test_completed_recovery_raises_no_alarm_in_either_relay(http_shop, endpoint):
    shop = http_shop
    async with shop.process() as one, shop.process() as other:
        await one_leads(one, other)
        omitted = await omitted_event(shop.source)
        await shop.source.insert_event()  # makes the leader check the publication
        endpoint.is_open.clear()
        command = asyncio.create_task(shop.succeeds("recover", "--yes"))
        await eventually(
            lambda: (
                omitted in [seen.headers["webhook-id"] for seen in endpoint.requests]
            )
        )
        for relay in (one, other):
            assert "unfinished" not in str(await relay.status())
        endpoint.is_open.set()
        await command

        await one_leads(one, other)
        await shop.succeeds("status")
    assert "unfinished" not in one.stderr + other.stderr


@pytest.mark.parametrize("table", [None, SERIAL], ids=["seq", "serial"])
@pytest.mark.parametrize("is_omitted", [False, True])
async def test_early_transaction_id_does_not_reorder_a_key(shop, table, is_omitted):
    """The slow transaction emits last, while its table is omitted or afterwards."""
    source = shop.source
    if table:
        await source.execute(table)
    await shop.succeeds("init", "--yes")
    await delivered(shop)
    async with transaction(source, "SELECT pg_current_xact_id()") as slow:
        ids = [await source.insert_event()]
        await source.execute(REMOVE)
        ids.append(await (emit(slow) if is_omitted else source.insert_event()))
        await source.execute(ADD)
        ids.append(await emit(slow))

    await shop.succeeds("recover", "--yes")

    later = await shop.run_once(1)
    assert shop.ids() == [*ids, *later]


@pytest.mark.parametrize("is_omitted", [False, True])
async def test_early_timestamp_does_not_reorder_a_key(shop, is_omitted):
    """Without a sequence, the rows are sorted by the start of their transaction."""
    source = shop.source
    await source.execute(OUTBOX)
    await shop.succeeds("init", "--yes")
    await delivered(shop)
    async with transaction(source) as slow:
        if is_omitted:
            ids = [await source.insert_event()]
            await source.execute(REMOVE)
            ids.append(await emit(slow))
            await source.execute(ADD)
        else:
            ids = [await omitted_event(source), await emit(slow)]

    await shop.succeeds("recover", "--yes")

    later = await shop.run_once(1)
    assert shop.ids() == [*ids, *later]


async def test_numbers_that_are_reserved_in_blocks_do_not_reorder_a_key(shop):
    source = shop.source
    await source.execute(f"{SERIAL}; ALTER SEQUENCE outbox_number_seq CACHE 50")
    await shop.succeeds("init", "--yes")
    await delivered(shop)  # this session now has the first block
    async with await connect(source.dsn) as other:
        await source.execute(REMOVE)
        ids = [await emit(other)]
    await source.execute(ADD)
    ids.append(await source.insert_event())

    await shop.succeeds("recover", "--yes")

    later = await shop.run_once(1)
    assert shop.ids() == [*ids, *later]


async def test_job_across_the_gap_does_not_reorder_other_keys(shop):
    source = shop.source
    await shop.succeeds("init", "--yes")
    await delivered(shop)
    async with transaction(source) as job:
        own = [await emit(job, key="job")]
        await source.execute(REMOVE)
        own.append(await emit(job, key="job"))
        ids = [await source.insert_event()]
        await source.execute(ADD)
        ids.append(await source.insert_event())

    await shop.succeeds("recover", "--yes")

    later = await shop.run_once(1)
    assert [one for one in shop.ids() if one not in own] == [*ids, *later]
    assert list(dict.fromkeys(one for one in shop.ids() if one in own)) == own


async def test_backlog_of_two_tables_keeps_its_order(shop):
    source = shop.source
    shop.overrides["CDC_OUTBOX__TABLES"] = "public.outbox,public.second"
    await shop.succeeds("init", "--yes")
    await delivered(shop)
    connection = await source.open()
    ids = [await emit(connection, table=name) for name in ["outbox", "second"] * 2]
    ids.append(await omitted_event(source))

    await shop.succeeds("recover", "--yes")

    later = await shop.run_once(1)
    assert shop.ids() == [*ids, *later]


async def test_backlog_before_the_omitted_rows_is_sent_once(http_shop, endpoint):
    source = http_shop.source
    ids = [await source.insert_event() for _ in range(3)]
    ids += [await omitted_event(source), await source.insert_event()]

    assert (await recover(http_shop, "--yes"))["published"] == 1

    async with http_shop.process():
        await eventually(lambda: ids[-1] in endpoint.ids)
    assert endpoint.ids == ids


async def test_rows_from_before_init_are_left_out_without_retention_too(shop):
    source = shop.source
    del shop.overrides["CDC_RETENTION__KEEP_S"]
    await source.execute(OUTBOX)
    older = await source.insert_event()
    await shop.succeeds("init", "--yes")
    await delivered(shop)
    await source.execute("DELETE FROM outbox WHERE id <> %s", older)
    ids = [await omitted_event(source), await deleted_event(source)]
    await source.execute(REAPPLY)

    await shop.succeeds("recover", "--yes")

    later = await shop.run_once(1)
    assert shop.ids() == [*ids, *later]
