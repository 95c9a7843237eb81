"""A recovery publishes the missed rows, and older ones only with ``--all``."""

import asyncio
import re
import signal
from contextlib import closing
from dataclasses import replace

import pytest

from tests.integration.recovery.test_changed_publication import (
    RETENTION,
    choices,
    omitted_event,
)
from tests.integration.recovery.test_kept_slot import endpoint, interrupt_recovery
from tests.integration.recovery.test_recover import (
    POLLING,
    delivered,
    kept_rows,
    moved,
    recover,
)
from tests.relays.harness import OPERATOR, Relay
from tests.relays.to_file import FileRelay
from tests.servers.postgres import OUTBOX
from tests.servers.postgres_copies import dump, promote, restore, standby_of
from tests.waiting import eventually

__all__ = ["endpoint", "moved"]

pytestmark = pytest.mark.postgres

slow = pytest.mark.slow
OLD_ROW = "INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('a', '1', 't')"
REBUILD = """
CREATE TABLE outbox_new (LIKE outbox INCLUDING ALL);
INSERT INTO outbox_new SELECT * FROM outbox;
ALTER TABLE outbox RENAME TO outbox_old;
ALTER TABLE outbox_new RENAME TO outbox
"""


async def with_old_row(source, tmp_path, settings, *statements):
    """Return a relay that has declined a row and run since, and the id of that row."""
    relay = FileRelay(source=source, path=tmp_path / "events", overrides=settings)
    for statement in OUTBOX, *statements:
        await source.execute(statement)
    old = await source.insert_event(key="old")
    await source.execute("UPDATE outbox SET created_at = created_at - interval '1 h'")
    assert "cdc recover" not in await relay.succeeds("init", "--yes")
    await delivered(relay)
    return relay, old


async def assert_published_on_request(relay, old):
    before = relay.ids()
    assert old not in before
    assert await kept_rows(relay) == 1
    printed = await relay.succeeds("recover", "--yes", "--accept-losses")
    assert relay.ids() == before
    assert "Nothing to recover" not in printed
    assert "1 unproven row" in printed

    await relay.follow(printed)

    assert relay.ids() == [*before, old]
    assert await kept_rows(relay) == 0


@pytest.mark.parametrize("settings", [{}, POLLING], ids=["slot", "polling"])
async def test_sound_relay_only_counts_them(source_of, tmp_path, settings):
    relay, old = await with_old_row(await source_of("18"), tmp_path, settings)

    plan = await recover(relay, "--yes")

    assert (plan["steps"], plan["unproven"]) == ([], 1)
    await assert_published_on_request(relay, old)


async def test_invalid_old_row_does_not_stop_the_recovery(source_of, tmp_path):
    source = await source_of("18")
    invalid = OLD_ROW.replace("'a'", "'not a topic'")
    relay, _ = await with_old_row(source, tmp_path, {}, invalid)
    await source.drop_slot()
    missed = await source.insert_event()

    plan = await recover(relay, "--yes")

    assert (relay.ids(), plan["unproven"]) == ([missed], 2)
    assert "--all" not in str(plan["notes"])


@pytest.mark.parametrize(
    ("plugin", "maker"),
    [("pgoutput", "cdc"), ("wal2json", "cdc"), ("pgoutput", "dba")],
)
async def test_slot_that_is_lost_right_after_the_first_start(
    source_of, private_postgres, tmp_path, plugin, maker
):
    source = await source_of("15", plugin, server=private_postgres("15"))
    settings = {"CDC_ON_SLOT_LOSS": "resnapshot", "CDC_STATUS_INTERVAL_S": "60"}
    relay = FileRelay(source=source, path=tmp_path / "events", overrides=settings)
    await source.execute(OUTBOX)
    if maker == "cdc":  # a new slot inherits this one's catalog_xmin
        await source.execute(
            "SELECT pg_create_logical_replication_slot('lagging', 'pgoutput')"
        )
    await source.insert_event(key="old")
    await relay.succeeds("init", "--yes")
    if maker == "dba":
        relay.sidecar.unlink()
    async with relay.process() as process:
        await process.streaming()
        first = relay.sidecar.read_bytes()
        assert await process.stop() == 0
    relay.sidecar.write_bytes(first)
    await source.drop_slot()
    missed = await source.insert_event()

    later = await relay.run_once(1)

    assert relay.ids() == [missed, *later]


async def test_kept_slot_leaves_them_out(source_of, tmp_path):
    relay, old = await with_old_row(await source_of("18"), tmp_path, RETENTION)
    omitted = await omitted_event(relay.source)

    plan = await recover(relay, "--yes")

    assert (relay.ids(), plan["events"], plan["unproven"]) == ([omitted], 1, 1)
    await assert_published_on_request(relay, old)


async def test_lost_poll_table_leaves_them_out(source_of, tmp_path):
    relay, old = await with_old_row(await source_of("18"), tmp_path, POLLING)
    await relay.source.execute("DELETE FROM outbox WHERE id <> %s", old)
    missed = await relay.source.insert_event()
    await relay.source.execute("TRUNCATE walferry_poll")

    plan = await recover(relay, "--yes")

    assert (relay.ids(), plan["events"], plan["unproven"]) == ([missed], 1, 1)
    await delivered(relay)
    await assert_published_on_request(relay, old)


@slow
@pytest.mark.parametrize("settings", [{}, POLLING], ids=["slot", "polling"])
async def test_lossy_failover_leaves_them_out(
    private_postgres, source_of, tmp_path, settings
):
    primary = private_postgres("15")
    source = await source_of("15", server=primary)
    relay, old = await with_old_row(source, tmp_path, settings)
    await source.execute("DELETE FROM outbox WHERE id <> %s", old)
    with closing(standby_of(primary)) as standby:
        standby.start()
        promote(standby)
        await delivered(relay)
        there = relay.on(standby)
        missed = await there.source.insert_event()

        await there.succeeds("recover", "--yes")

        later = await there.run_once(1)
        assert there.ids() == [missed, *later]
        await there.follow(await there.succeeds("recover"))
        assert there.ids() == [missed, *later, old]
        await there.source.disconnect()


@slow
async def test_polled_dump_leaves_them_out(moved):
    relay = await moved("copy", POLLING, before=[OUTBOX, OLD_ROW])
    old = await relay.source.value("SELECT id::text FROM outbox WHERE type = 't'")
    missed = await relay.source.insert_event()

    await relay.succeeds("recover", "--yes")

    later = await relay.run_once(1)
    assert relay.ids() == [missed, *later]
    await assert_published_on_request(relay, old)


@slow
@pytest.mark.parametrize("how", ["copy", "pg_upgrade"])
async def test_undated_ones_need_a_choice_only_on_a_copy(moved, how):
    undated = "ALTER TABLE outbox DROP created_at"
    relay = await moved(how, before=[OUTBOX, undated, OLD_ROW])
    missed = await relay.source.insert_event()

    await relay.output("recover", "--yes", code=OPERATOR if how == "copy" else 0)

    assert relay.ids() == ([] if how == "copy" else [missed])


@slow
async def test_remedy_after_adopt_leaves_them_out(moved):
    relay = await moved("pg_upgrade", before=[OUTBOX, OLD_ROW])
    old = await relay.source.value("SELECT id::text FROM outbox WHERE type = 't'")
    skipped = await relay.source.insert_event()
    await relay.source.create_slot()

    await relay.follow(await relay.succeeds("adopt", "--yes"))

    assert relay.ids() == [skipped]
    await delivered(relay)
    await assert_published_on_request(relay, old)


@pytest.mark.parametrize("plugin", ["pgoutput", pytest.param("wal2json", marks=slow)])
async def test_copies_in_a_rebuilt_table_need_a_choice(source_of, tmp_path, plugin):
    source = await source_of("15", plugin)
    relay, old = await with_old_row(source, tmp_path, {})
    await source.execute(REBUILD)
    missed = await source.insert_event()
    await relay.succeeds("init", "--yes")

    publish, _ = await choices(relay)
    await relay.follow(publish)

    await relay.run_once(1)
    assert {old, missed} <= set(relay.ids())


@pytest.mark.parametrize("is_traceable", [True, pytest.param(False, marks=slow)])
async def test_repeated_recovery_keeps_the_choice(source_of, endpoint, is_traceable):
    source = await source_of("18")
    sink = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": endpoint.url}
    relay = Relay(source=source, overrides=sink | POLLING)
    await source.execute(OUTBOX)
    old = await source.insert_event(key="old")
    await relay.succeeds("init", "--yes")
    async with relay.process(CDC_STATUS_INTERVAL_S="1"):
        is_passed = (
            "SELECT (position ->> 'horizon')::int8 > outbox.xmin::text::int8"
            " FROM walferry_position, outbox"
        )
        await eventually(lambda: source.value(is_passed), 30)
    missed = await source.insert_event()
    await source.execute("DELETE FROM walferry_poll")
    if not is_traceable:
        await source.execute("UPDATE outbox SET type = type")
        assert "--all" in await relay.output("recover", "--yes", code=OPERATOR)
    options = [] if is_traceable else ["--all"]
    await interrupt_recovery(relay, endpoint, signal.SIGKILL, *options)

    await relay.succeeds("recover", "--yes")

    assert set(endpoint.ids) == ({missed} if is_traceable else {missed, old})


@pytest.mark.parametrize("has_old_row", [False, pytest.param(True, marks=slow)])
async def test_time_of_occurrence_proves_nothing_on_a_copy_without_txid(
    private_postgres, source_of, tmp_path, has_old_row
):
    server = private_postgres("15")
    source = await source_of("15", server=server)
    settings = {"CDC_RETENTION__AGE_COLUMN": "occurred_at"}
    relay = FileRelay(source=source, path=tmp_path / "events", overrides=settings)
    rename = "ALTER TABLE outbox RENAME created_at TO occurred_at"
    backdate = "ALTER TABLE outbox ALTER occurred_at SET DEFAULT now() - interval '{}'"
    for statement in OUTBOX, rename, backdate.format("9 days"):
        await source.execute(statement)
    for _ in range(has_old_row):
        await source.insert_event()
    await source.execute(backdate.format("1 day"))
    await relay.succeeds("init", "--yes")
    await delivered(relay)
    await delivered(relay, 1)
    backdated = await source.insert_event()
    target = await source_of("15", server=private_postgres("15"))
    script = await asyncio.to_thread(dump, server, source.dsn)
    await asyncio.to_thread(restore, target.server, target.dsn, script)
    relay = replace(relay, source=target)

    if has_old_row:
        printed = await relay.output("recover", "--yes", code=OPERATOR)
        assert (relay.ids(), await target.slot_row()) == ([], None)
        since = await target.value("SELECT (now() - interval '2 days')::text")
        await relay.follow(re.search("cdc recover --since", printed)[0] + f" '{since}'")
    else:
        await relay.succeeds("recover", "--yes")

    assert backdated in relay.ids()
    assert len(relay.ids()) == 5
