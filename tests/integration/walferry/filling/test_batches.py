"""Each event is either part of a fill's copy and skipped, or applied after it."""

import asyncio
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import psycopg
import pytest

from tests.services.filling import INBOX, copy, handle, raise_price
from tests.versions import with_oldest_and_newest
from tests.waiting import eventually
from walferry import Inbox
from walferry.inbox.filling import batches

pytestmark = pytest.mark.postgres

WAITING = """
SELECT count(*) FROM pg_stat_activity
WHERE datname = current_database() AND wait_event_type = 'Lock'
"""
ROWS_READ = """
SELECT pg_stat_get_xact_tuples_returned(oid) FROM pg_class
WHERE oid = 'outbox'::regclass
    OR oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = 'outbox'::regclass)
"""
ITEMS_SCANNED = "SELECT pg_stat_get_xact_tuples_returned('item'::regclass)"


def waits(connection):
    return eventually(lambda: connection.execute(WAITING).fetchone()[0])


def noting(calls):
    def note(search, shop, keys):
        calls.append(keys)
        copy(search, shop, keys)

    return note


@pytest.mark.parametrize("version", with_oldest_and_newest("18"))
@pytest.mark.parametrize("kind", [list, iter])
async def test_events_in_the_copy_are_skipped_and_all_others_applied(
    services_of, version, kind
):
    services = await services_of(version)
    services.stock(4)
    services.deliver(services.raise_price("1"))
    included = [services.raise_price("1"), services.raise_price("é\"'\\,")]
    later = [services.raise_price("not filled")]

    with (
        psycopg.connect(services.shop_dsn) as early,
        psycopg.connect(services.shop_dsn) as late,
    ):
        for writer in early, late:
            writer.execute("SELECT")  # so that raise_price() does not commit
        included.append(raise_price(early, "2"))
        later.append(raise_price(late, "4"))

        def copy_beside_writers(search, shop, keys):
            if keys == [1]:
                early.commit()
                later.append(services.raise_price("1"))
                included.append(services.raise_price("3"))
            copy(search, shop, keys)

        keys = kind([1, 2, 3, 4, "é\"'\\,"])
        assert services.fill(keys, copy_beside_writers, batch_size=1) == 5

    assert services.deliver(*included) == ["duplicate"] * 4
    assert services.deliver(*later) == ["applied"] * 3
    services.assert_equal()


async def test_other_types_aggregates_and_consumers_are_left_alone(services):
    event = services.raise_price("1")
    others = [
        services.raise_price("1", kind="Sold"),
        services.raise_price("1", aggregate="customer"),
    ]

    services.fill(["1"])

    assert services.deliver(*others) == ["applied"] * 2
    assert Inbox("billing").process(services.search, event, handle) == "applied"


async def test_event_that_commits_while_a_batch_waits_for_a_handler_is_included(
    services,
):
    first = services.raise_price("1")
    with psycopg.connect(services.search_dsn) as handler:
        INBOX.take(handler, first)
        handle(handler, first)
        filling = asyncio.create_task(asyncio.to_thread(services.fill, ["1"]))
        await waits(services.search)
        second = services.raise_price("1")
    await filling

    assert services.deliver(second) == ["duplicate"]
    services.assert_equal()


async def test_later_event_waits_for_the_batch_instead_of_being_overwritten(services):
    services.stock(1)
    is_copying, may_copy = threading.Event(), threading.Event()

    def copy_slowly(search, shop, keys):
        is_copying.set()
        assert may_copy.wait(60)
        copy(search, shop, keys)

    with ThreadPoolExecutor() as threads, psycopg.connect(services.search_dsn) as own:
        filling = threads.submit(services.fill, ["1"], copy_slowly)
        assert is_copying.wait(60)
        handling = threads.submit(INBOX.process, own, services.raise_price("1"), handle)
        try:
            await waits(services.search)
        finally:
            may_copy.set()
        assert (filling.result(), handling.result()) == (1, "applied")

    services.assert_equal()


async def test_failed_batch_is_undone_and_the_fill_resumes_after_the_others(services):
    keys = ["1", "2", "3", "4", "5"]
    events = [services.raise_price(key) for key in keys]

    def fail_at_three(search, shop, keys):
        copy(search, shop, keys)
        if "3" in keys:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt, match="first 2 keys"):
        services.fill(keys, fail_at_three, batch_size=2)
    assert (services.prices(), services.recorded()) == ({"1": 1, "2": 1}, 2)

    services.fill(keys[2:])
    assert set(services.deliver(*events)) == {"duplicate"}
    services.assert_equal()


async def test_event_whose_row_is_deleted_during_the_fill_is_still_skipped(services):
    events = [services.raise_price(key) for key in "12"]

    def copy_beside_retention(search, shop, keys):
        services.shop.execute("DELETE FROM outbox")
        copy(search, shop, keys)

    services.fill(["1", "2"], copy_beside_retention, batch_size=1)

    assert services.deliver(*events) == ["duplicate"] * 2


async def test_parked_event_in_the_copy_is_dropped_and_frees_its_key(services):
    def fail(_connection, _event):
        raise KeyError

    assert services.deliver(services.raise_price("1"), handler=fail) == ["parked"]
    services.fill(["1"], is_caught_up=False)
    services.deliver(services.raise_price("1"))

    INBOX.retry_parked(services.search, handle)

    assert not INBOX.parked(services.search)
    services.assert_equal()


async def test_endless_keys_are_read_batch_by_batch_and_progress_is_logged(
    services, caplog
):
    caplog.set_level(logging.INFO, "walferry.inbox")
    keys, calls = count(1), []

    def stop_at_the_third(search, shop, keys):
        noting(calls)(search, shop, keys)
        if len(calls) == 3:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        services.fill(keys, stop_at_the_third, batch_size=7)

    assert next(keys) == 22
    assert any(record.args[-1:] == (7,) for record in caplog.records)


async def test_repeated_key_reaches_the_copy_once_in_a_batch(services):
    calls = []

    assert services.fill([1, 2, 1], noting(calls)) == 3

    assert calls == [[1, 2]]


async def test_batch_ends_early_at_keys_with_very_many_events(services):
    services.emit_many([1, 2] * 11_000 + [3])
    calls = []

    services.fill([1, 2, 3, 4], noting(calls))

    assert (calls, services.recorded()) == ([[1, 2], [3, 4]], 22_001)


async def test_large_transaction_between_batches_hides_no_event(services):
    def emit_once(_search, _shop, keys):
        if keys == [1]:
            services.emit_many([2] * 20_000, "Sold")
            services.emit_many([2, 2])

    services.fill([1, 2], emit_once, batch_size=1)

    assert services.recorded() == 2


async def test_batches_grow_only_if_the_copy_is_quick(services, monkeypatch):
    for budget_s, sizes in (60, [100, 300, 50]), (0, [100, 100, 100, 100, 50]):
        monkeypatch.setattr(batches, "_BATCH_S", budget_s)
        calls = []

        services.fill(range(450), noting(calls), batch_size=300)

        assert list(map(len, calls)) == sizes


@pytest.mark.parametrize("version", with_oldest_and_newest("18"))
async def test_batch_reads_no_old_rows_of_the_outbox(services_of, version):
    """Neither behind an open transaction, nor those restored from another cluster."""
    services, read = await services_of(version), []
    services.shop.execute("ALTER TABLE outbox SET (autovacuum_enabled = off)")

    def measure(_search, shop, _keys):
        read.append(sum(rows for (rows,) in shop.execute(ROWS_READ)))

    with psycopg.connect(services.shop_dsn) as slow:
        slow.execute("SELECT pg_current_xact_id()")
        services.emit_many(list(range(2000)))
        services.shop.execute("UPDATE outbox SET txid = '9999999999' WHERE seq > 1000")
        services.shop.execute("VACUUM ANALYZE outbox")
        services.fill([1, 2, 3, 4], measure, batch_size=1)

    # The counters include earlier transactions, until Postgres next reports them.
    assert max(read[2] - read[1], read[3] - read[2]) < 100
    assert max(read) < 4000


async def test_slow_handler_delays_the_fill_but_not_the_other_consumers(services):
    event = services.raise_price("1")
    with psycopg.connect(services.search_dsn) as slow:
        Inbox("mail").take(slow, event)
        filling = asyncio.create_task(asyncio.to_thread(services.fill, ["1"]))
        await waits(services.search)

        services.search.execute("SET lock_timeout = '5s'")
        with services.search.transaction():
            assert Inbox("billing").take(services.search, event)

    assert await filling == 1
    services.assert_equal()


async def test_fill_gives_up_behind_a_handler_that_never_ends(services, monkeypatch):
    monkeypatch.setattr(batches, "PATIENCE_S", 0)
    with psycopg.connect(services.search_dsn) as frozen:
        Inbox("mail").take(frozen, services.raise_price("1"))

        with pytest.raises(psycopg.errors.LockNotAvailable, match="inbox pause"):
            services.fill(["1"])


async def test_handlers_go_on_while_the_fill_waits_for_a_vacuum(services):
    event = services.raise_price("1")
    with psycopg.connect(services.search_dsn) as vacuum:
        vacuum.execute("LOCK walferry_inbox IN SHARE UPDATE EXCLUSIVE MODE")
        filling = asyncio.create_task(asyncio.to_thread(services.fill, ["1"]))
        await waits(services.search)

        with services.search.transaction():
            services.search.execute("LOCK walferry_inbox IN ROW EXCLUSIVE MODE NOWAIT")
    await filling

    assert services.deliver(event) == ["duplicate"]


async def test_partitioned_outbox_with_another_name(services):
    services.shop.execute(
        """CREATE TABLE "Events" (LIKE outbox INCLUDING DEFAULTS INCLUDING IDENTITY)
            PARTITION BY HASH (id);
        CREATE TABLE one PARTITION OF "Events" FOR VALUES WITH (MODULUS 2, REMAINDER 0);
        CREATE TABLE two PARTITION OF "Events" FOR VALUES WITH (MODULUS 2, REMAINDER 1);
        CREATE INDEX ON "Events" (txid, seq)"""
    )
    emit = """INSERT INTO "Events" (aggregatetype, aggregateid, type)
        SELECT 'item', '2', 'PriceRaised' FROM generate_series(1, 20)"""
    services.shop.execute(emit)

    def emit_more(*_):
        services.shop.execute(emit)

    services.fill([1, 2], emit_more, table="public.Events", batch_size=1)

    assert services.recorded() == 40


@pytest.mark.parametrize("version", with_oldest_and_newest("18"))
async def test_plan_for_the_empty_projection_is_not_kept(services_of, version):
    services, scanned = await services_of(version), []
    services.stock(5000)
    # Autovacuum would replace the plan, but only after a minute.
    services.search.execute("ALTER TABLE item SET (autovacuum_enabled = false)")
    services.search.execute("ANALYZE item")

    def copy_and_count(search, shop, keys):
        (before,) = search.execute(ITEMS_SCANNED).fetchone()
        copy(search, shop, keys)
        scanned.append(search.execute(ITEMS_SCANNED).fetchone()[0] - before)

    with psycopg.connect(services.search_dsn) as search:
        search.execute("SET plan_cache_mode = force_generic_plan")
        search.prepare_threshold = 0
        search.commit()
        services.fill(range(1, 5001), copy_and_count, search=search, batch_size=500)

    assert scanned[-1] == 0
    services.assert_equal()
