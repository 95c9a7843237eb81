"""The relay moves due events into the outbox."""

import asyncio
from datetime import timedelta

import pytest

from cdc.delayed import statements
from cdc.delayed.catalog import read_delayed_tables
from cdc.delayed.mover import Mover
from cdc.delayed.table_mover import TableMover
from cdc.embedded import EmbeddedRelay
from cdc.runtime.relay_states import State
from cdc.runtime.runtime_state import RuntimeState
from cdc.settings import Settings
from cdc.testing import MemorySink
from cdc.wiring import relay_of
from tests.relays.delayed import DelayedRelay
from tests.services.transactions import opened
from tests.waiting import eventually
from walferry import cancel, emit
from walferry_base.postgres.connecting import connect_pooled

pytestmark = pytest.mark.postgres

CUSTOM = """
CREATE TABLE "Out'box %s" (
    id bigserial, aggregatetype text, aggregateid text, type text, payload bytea,
    size int GENERATED ALWAYS AS (length(payload)) STORED, made timestamptz NOT NULL
) PARTITION BY RANGE (made);
CREATE TABLE part PARTITION OF "Out'box %s" DEFAULT;
CREATE TABLE seen (size int, made timestamptz);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO seen VALUES (NEW.size, NEW.made); RETURN NEW; END';
CREATE TRIGGER note AFTER INSERT ON "Out'box %s" FOR EACH ROW EXECUTE FUNCTION note()
"""


def config_of(shop):
    return relay_of(Settings(sink="jsonl", postgres={"dsn": shop.source.dsn}))


@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_events_are_published_in_order_and_never_early(source, tmp_path, kind):
    shop = DelayedRelay(
        source=source, path=tmp_path / "e", overrides={"CDC_SOURCE": kind}
    )
    await shop.succeeds("init")
    await shop.schedule(after_s=3600)
    await source.execute("UPDATE outbox_delayed SET due_at = 'infinity'")
    second, first = await shop.schedule(1200, -1), await shop.schedule(1200, -30)

    async with shop.process() as relay:
        await relay.streaming()
        before = await source.value("SELECT now()")
        last = await shop.schedule(after_s=1)
        await shop.has(*last)
        await relay.shows("walferry_delayed_events", 1)
        assert (await relay.status())["healthy"]
        assert await relay.stop() == 0

    assert shop.ids() == first + second + last
    moved_at = await source.value("SELECT max(created_at) FROM outbox")
    assert moved_at >= before + timedelta(seconds=1)


async def test_open_cancellation_or_replacement_decides_only_its_own_event(shop):
    cancelled, postponed, restored, other = await shop.schedule(4)
    dsn = shop.source.dsn
    async with opened("psycopg", dsn) as commits, opened("psycopg", dsn) as rolls_back:
        assert cancel(commits, cancelled)
        emit(commits, "order", 1, "Later", {}, delay=timedelta(days=1), name=postponed)
        assert cancel(rolls_back, restored)
        async with shop.process():
            await shop.has(other)
            assert not cancel(commits, other)
            commits.commit()
            rolls_back.rollback()
            await shop.has(restored)

    assert shop.ids() == [other, restored]


async def test_rejected_rows_block_no_other_and_follow_once_repaired(shop):
    ids = await shop.schedule(1500)
    bad = ids[0], ids[700], ids[-1]
    await shop.source.execute(
        f"ALTER TABLE outbox ADD CONSTRAINT picky CHECK (id NOT IN {bad})"
    )
    good = [event_id for event_id in ids if event_id not in bad]

    async with shop.process() as relay:
        await shop.has(*good)
        await relay.logged(event="delayed_event_failed")
        await relay.shows("walferry_healthy", 0)
        (problem,) = (await shop.json("status"))["problems"]
        assert await relay.stop() == 0
    listed = await shop.json("delayed")
    assert [event["name"] for event in listed if "picky" in event["error"]] == list(bad)
    assert "picky" in problem["reason"]
    assert "private" not in f"{relay.stderr}{listed}"

    await shop.source.execute("ALTER TABLE outbox DROP CONSTRAINT picky")
    async with shop.process():
        await shop.has(*bad)
    assert shop.ids() == [*good, *bad]


async def test_locked_table_delays_only_its_own_events(shop):
    shop.overrides["CDC_OUTBOX__TABLES"] = "public.outbox,public.tasks"
    await shop.succeeds("init")
    locked, free = await shop.schedule(), await shop.schedule(table="tasks_delayed")
    async with opened("psycopg", shop.source.dsn) as migration:
        migration.execute("LOCK outbox_delayed")
        async with shop.process():
            await shop.has(*free)
            migration.commit()
            await shop.has(*locked)


async def test_custom_outbox_fills_its_own_columns_and_runs_triggers(
    source_of, tmp_path
):
    source = await source_of()
    await source.execute(CUSTOM)
    settings = {
        "CDC_OUTBOX__TABLES": 'public."Out\'box %s"',
        "CDC_RETENTION__AGE_COLUMN": "made",
    }
    shop = DelayedRelay(source=source, path=tmp_path / "e", overrides=settings)
    await shop.succeeds("init")
    await source.execute(
        """INSERT INTO "Out'box %s_delayed" (aggregatetype, type, payload, due_at)"""
        " VALUES ('order', 'Overdue', 'abc', '-infinity')"
    )
    before = await source.value("SELECT now()")
    assert [event["type"] for event in await shop.json("delayed")] == ["Overdue"]
    assert (await shop.json("status"))["delayed_overdue_s"] > 60

    async with shop.process():
        await shop.has("1")

    assert await source.value("SELECT size FROM seen WHERE made > %s", before) == 3


async def test_concurrent_movers_keep_the_order(shop):
    ids, config = await shop.schedule(10_000), config_of(shop)

    async def move_all():
        mover = TableMover(*config.source.tables, config.source)
        async with await connect_pooled(config.target) as connection:
            while await connection.rows("SELECT 1 FROM public.outbox_delayed LIMIT 1"):
                await mover.move(connection)

    await asyncio.gather(*(move_all() for _ in range(3)))

    assert (
        await shop.source.value("SELECT array_agg(id::text ORDER BY seq) FROM outbox")
        == ids
    )


async def test_retry_continues_past_rows_that_still_fail(shop):
    ids, config = await shop.schedule(250), config_of(shop)
    await shop.source.execute(
        "UPDATE outbox_delayed SET due_error = 'an earlier failure';"
        f" ALTER TABLE outbox ADD CHECK (id <> '{ids[0]}')"
    )
    mover = TableMover(*config.source.tables, config.source)

    async with await connect_pooled(config.target) as connection:
        while await mover.move(connection):
            pass

    assert (
        await shop.source.value("SELECT array_agg(due_name) FROM outbox_delayed")
        == ids[:1]
    )
    assert not mover.is_retry_due


@pytest.mark.slow
async def test_burst_pauses_for_the_sink_but_not_forever(shop):
    await shop.schedule(30_000)
    sink = MemorySink(missing_topics=["outbox.event.order"])
    settings = {
        "CDC_POSTGRES__DSN": shop.source.dsn,
        "CDC_SLOT__NAME": shop.source.slot,
        "CDC_OUTBOX__DELAYED": True,
    }
    has_resumed = (
        "SELECT max(pause) >= '5s' FROM (SELECT created_at - lag(created_at)"
        " OVER (ORDER BY created_at) AS pause FROM outbox GROUP BY created_at) AS moves"
    )

    async with EmbeddedRelay(settings | {"CDC_GRACE_S": 0.1}, sink=sink):
        await eventually(lambda: shop.source.value(has_resumed))
        live = await shop.source.insert_event("customer")
        await eventually(lambda: [event.event_id for event in sink.events] == [live])

    assert await shop.source.value("SELECT count(*) FROM outbox_delayed") > 0


async def test_column_added_just_before_a_move_is_not_lost(shop):
    await shop.schedule()
    config = config_of(shop)
    async with await connect_pooled(config.target) as connection:
        (stale,) = await read_delayed_tables(connection, config.source.tables)
        await shop.source.execute(
            "ALTER TABLE outbox ADD tenant int;"
            " ALTER TABLE outbox_delayed ADD tenant int DEFAULT 7"
        )

        await connection.script(statements.move(stale, config.source, 1))
        await TableMover(stale.outbox, config.source).move(connection)

    assert await shop.source.fetch("SELECT tenant FROM outbox") == [{"tenant": 7}]


async def test_move_survives_a_crash_despite_asynchronous_commit(
    private_postgres, source_of, tmp_path
):
    """Otherwise an event that polling has published could still be cancelled."""
    server = private_postgres(
        settings={"synchronous_commit": "off", "wal_writer_delay": "10s"}
    )
    shop = DelayedRelay(source=await source_of(server=server), path=tmp_path / "e")
    await shop.succeeds("init")
    await shop.schedule()
    await shop.source.execute("CHECKPOINT")
    runtime = RuntimeState()
    runtime.state = State.STREAMING

    moving = asyncio.create_task(Mover(config_of(shop), runtime).run())
    await eventually(lambda: shop.source.fetch("TABLE outbox"))
    server.kill()
    moving.cancel()
    await asyncio.wait([moving])
    await shop.source.disconnect()
    server.start()

    assert await shop.source.fetch("TABLE outbox_delayed") == []


async def test_embedded_relay_creates_the_table_after_its_first_start(shop):
    await shop.source.execute("DROP TABLE outbox_delayed")
    settings = {
        name: value
        for name, value in shop.settings().items()
        if name.startswith("CDC_")
    }

    async with EmbeddedRelay(settings, init=True) as relay:
        await shop.schedule(after_s=3600)
        await shop.has(*await shop.schedule())
        await eventually(lambda: relay.status()["delayed_events"] == 1)
