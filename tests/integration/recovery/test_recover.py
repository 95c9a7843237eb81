"""``cdc recover`` delivers what is missing, once, while the relays are running.

The tests empty the file of events, as a topic expires them, so that only the position
can keep an old row from being published again.
"""

import asyncio
import json
from contextlib import AsyncExitStack, closing
from dataclasses import replace

import pytest

from tests.relays.to_file import FileRelay
from tests.servers.postgres import OUTBOX
from tests.servers.postgres_copies import dump, promote, restore, standby_of, upgrade
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

UNHEALTHY = 8
POLLING = {"CDC_SOURCE": "polling"}
WITHOUT_TXID = "ALTER TABLE outbox DROP txid, DROP seq"


@pytest.fixture
async def shop(source_of, tmp_path):
    relay = FileRelay(source=await source_of("18"), path=tmp_path / "events")
    await relay.succeeds("init", "--yes")
    return relay


async def delivered(relay, count=3):
    """Publish events, wait until the position proves that, and expire them."""
    async with relay.process() as process:
        await process.streaming()
        await relay.has(*[await relay.source.insert_event() for _ in range(count)])
        newest = await relay.source.value("SELECT max(xmin::text::int8) FROM outbox")

        async def is_proven():
            await relay.source.execute("SELECT pg_logical_emit_message(true, '', '')")
            return (relay.position().coverage.horizon or 0) > newest

        await eventually(is_proven, 30, what="the horizon has passed every row")
        assert await process.stop() == 0
    relay.path.write_text("")


async def recover(relay, *options):
    return json.loads(await relay.succeeds("recover", "--json", *options))


async def kept_rows(relay):
    """Return how many rows retention keeps for lack of proof."""
    (done,) = json.loads(
        await relay.succeeds("prune", "--keep", "0s", "--dry-run", "--json")
    )
    return done["unproven"]


@pytest.fixture
async def moved(private_postgres, source_of, tmp_path):
    """Return a function that moves a relay's database to a new cluster."""
    async with AsyncExitStack() as stack:

        async def move(how, settings=None, *, before=(), after=(), unpublished=()):
            old, new = private_postgres("15"), private_postgres("15")
            source = await source_of("15", server=old)
            relay = FileRelay(
                source=source, path=tmp_path / "events", overrides=dict(settings or {})
            )
            for _ in range(200):  # the new cluster will assign these ids again
                await source.execute("SELECT pg_current_xact_id()")
            for statement in before:
                await source.execute(statement)
            await relay.succeeds("init", "--upgrade", "--yes")
            for statement in after:
                await source.execute(statement)
            await delivered(relay)
            for statement in unpublished:
                await source.execute(statement)
            await source.disconnect()
            if how == "pg_upgrade":
                await asyncio.to_thread(upgrade, old, new)
                there = relay.on(new)
                stack.push_async_callback(there.source.disconnect)
                return there
            target = await source_of("15", server=new)
            script = await asyncio.to_thread(dump, old, source.dsn)
            await asyncio.to_thread(restore, new, target.dsn, script)
            return replace(relay, source=target)

        yield move


@pytest.mark.parametrize(
    ("how", "settings", "after"),
    [
        ("pg_upgrade", {}, []),
        pytest.param("pg_upgrade", {}, [WITHOUT_TXID], marks=pytest.mark.slow),
        ("copy", {}, []),
        ("copy", POLLING, []),
    ],
    ids=["pg_upgrade", "pg_upgrade_without_txid", "copy", "polled_copy"],
)
async def test_new_cluster_gets_only_the_events_written_since(
    moved, how, settings, after
):
    relay = await moved(how, settings, after=after)
    missed = [await relay.source.insert_event() for _ in range(2)]
    async with relay.process() as process:
        await process.logged(event="giving_up")
        plan = await recover(relay, "--dry-run")
        assert (plan["events"], relay.ids()) == (2, [])

        await relay.succeeds("recover", "--yes")

        await process.streaming()
        missed.append(await relay.source.insert_event())
        await relay.has(*missed)
        assert (await recover(relay))["steps"] == []
        await relay.succeeds("status")
        assert await kept_rows(relay) == 0
    assert relay.ids() == missed


@pytest.mark.slow
async def test_backdated_row_on_a_new_cluster_is_not_taken_for_published(moved):
    relay = await moved("copy")
    backdated = await relay.source.value(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)"
        " VALUES ('order', '1', 'created', '2020-01-01') RETURNING id::text"
    )

    await relay.succeeds("recover", "--yes")

    assert relay.ids() == [backdated]


@pytest.mark.slow
async def test_copy_whose_xid_equals_an_old_txid_repeats_nothing(moved):
    relay = await moved("copy")
    source = relay.source
    txid = await source.value("SELECT min(txid::text::int8) FROM outbox")
    while await source.value("SELECT pg_current_xact_id()::text::int8") < txid - 1:
        pass
    await source.execute("UPDATE outbox SET type = type")  # as the copy would write it
    assert await source.value("SELECT count(*) FROM outbox WHERE xmin = txid::xid")

    assert (await recover(relay, "--dry-run"))["events"] == 0


@pytest.mark.slow
async def test_rows_from_before_init_stay_unproven_on_a_new_cluster(moved):
    earlier = (
        "INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('a', '1', 't')"
    )
    relay = await moved("copy", before=[OUTBOX, earlier])

    await relay.succeeds("recover", "--yes")

    assert (relay.ids(), await kept_rows(relay)) == ([], 1)
    assert (await recover(relay, "--all", "--yes"))["published"] == 1


@pytest.mark.parametrize("written_before_slot", [0, 2])
async def test_adopt_reports_the_rows_that_it_skips(moved, written_before_slot):
    relay = await moved("pg_upgrade")
    skipped = [await relay.source.insert_event() for _ in range(written_before_slot)]
    await relay.source.create_slot()
    streamed = await relay.source.insert_event()

    await relay.succeeds("adopt", "--yes")

    async with relay.process() as process:
        await relay.has(streamed)
        if skipped:
            status = await relay.output("status", "--json", code=UNHEALTHY)
            await relay.follow(json.loads(status)["problems"][0]["remedy"])
            await process.streaming()
        await relay.succeeds("status")
        assert await kept_rows(relay) == 0
    assert relay.ids() == [streamed, *skipped]


async def test_healthy_relay_has_nothing_to_recover(shop):
    async with shop.process() as process:
        await process.streaming()
        await shop.has(await shop.source.insert_event())

        assert (await recover(shop))["steps"] == []

        assert await process.metric("walferry_sessions_started_total") == 1


async def test_lost_slot_is_recovered_only_once_confirmed(shop):
    await delivered(shop)
    await shop.source.drop_slot()
    missed = await shop.source.insert_event()

    code, _, err = await shop.cdc("recover")

    assert (code, shop.ids(), await shop.source.slot_row()) == (2, [], None)
    await shop.follow(err)
    assert shop.ids() == [missed]


async def test_missing_events_are_skipped_only_on_request(shop):
    await delivered(shop)
    await shop.source.drop_slot()
    skipped = await shop.source.insert_event()

    assert (await recover(shop, "--skip-missing", "--yes"))["skipped"] == 1

    later = await shop.run_once(1)
    await shop.follow(await shop.succeeds("recover", "--yes"))
    assert shop.ids() == [*later, skipped]


async def test_slot_is_kept_if_the_application_deletes_its_rows(shop):
    await delivered(shop)
    await shop.source.execute("ALTER PUBLICATION walferry DROP TABLE outbox")
    await shop.source.execute("DELETE FROM outbox")
    omitted = await shop.source.insert_event(key="omitted")
    await shop.source.execute("ALTER PUBLICATION walferry ADD TABLE outbox")
    deleted = await shop.source.insert_event(key="deleted")
    await shop.source.execute("DELETE FROM outbox WHERE id = %s", deleted)

    await shop.succeeds("recover", "--yes")

    later = await shop.run_once(1)
    assert shop.ids() == [omitted, deleted, *later]


async def test_range_is_asked_for_only_without_a_position(shop):
    await shop.source.drop_slot()
    missed = await shop.source.insert_event()
    shop.sidecar.unlink()

    assert "--all" in await shop.output("recover", "--yes", code=3)

    await shop.succeeds("recover", "--all", "--yes")
    assert shop.ids() == [missed]


async def test_stop_at_a_rejected_event_is_not_called_recovered(shop):
    await shop.source.insert_event("not a topic")
    behind = await shop.source.insert_event(key="behind")
    _, remedy = await shop.stops(5)

    assert remedy in await shop.output("recover", "--yes", code=4)

    await shop.succeeds("recover", "--skip-missing", "--yes")
    later = await shop.run_once(1)
    assert shop.ids() == [behind, *later]


@pytest.mark.parametrize("settings", [{}, POLLING], ids=["slot", "polling"])
async def test_leader_and_standby_pause_for_a_recovery(source_of, tmp_path, settings):
    source = await source_of("18")
    relay = FileRelay(source=source, path=tmp_path / "events", overrides=settings)
    await source.execute(OUTBOX)
    earlier = await source.insert_event(key="earlier")
    await relay.succeeds("init", "--yes")
    async with relay.process() as leader:
        await leader.streaming()
        async with relay.process() as standby:
            await standby.standing_by()
            await relay.has(first := await source.insert_event())

            await relay.succeeds("recover", "--all", "--yes")

            await relay.has(last := await source.insert_event())
            assert (await recover(relay))["steps"] == []
            assert (await standby.stop(), await leader.stop()) == (0, 0)
    assert relay.ids() == [first, earlier, last]


async def test_every_failover_without_the_slot_heals_by_itself(
    private_postgres, source_of, tmp_path
):
    """The outbox is quiet before each, and a rollback has left a hole in ``seq``."""
    server = private_postgres("15")
    settings = {"CDC_ON_SLOT_LOSS": "resnapshot", "CDC_RETENTION__KEEP_S": "1h"}
    source = await source_of("15", server=server)
    relay = FileRelay(source=source, path=tmp_path / "events", overrides=settings)
    await relay.succeeds("init", "--yes")
    async with AsyncExitStack() as stack:
        for _ in range(2):
            await delivered(relay)
            server = stack.enter_context(closing(standby_of(server)))
            server.start()
            promote(server)
            relay = relay.on(server)
            stack.push_async_callback(relay.source.disconnect)
            await relay.source.execute("SELECT nextval('outbox_seq_seq')")
            missed = await relay.source.insert_event()

            async with relay.process() as process:
                await process.streaming()
                await relay.succeeds("status")
                assert await process.stop() == 0

            assert relay.ids() == [missed]
