"""A row that may never have been published is never deleted.

Such rows are counted and reported, and can be pruned after the printed remedy is run.
"""

import json
from collections import Counter
from typing import Any
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import psycopg
import pytest

from cdc.position import parse
from cdc.recovery.replay import ReplayRequest, replay
from cdc.sources.slot.recovery.replay import replay_unproven
from cdc.sources.slot.verification.state import inspect, prepare
from cdc.testing import MemoryPositions, MemorySink
from tests.relays.in_process import relay_source, running
from tests.relays.to_file import FileRelay, accepted_gap
from tests.servers.postgres import OUTBOX, Source, connect
from tests.waiting import eventually
from walferry_base.errors import ServerUnavailable
lazy from cdc.recovery.progress import Progress

PRUNING: dict[str, Any] = {
    "CDC_RETENTION__KEEP_S": "3600",
    "CDC_RETENTION__INTERVAL_S": "0.3",
}
OLD = (
    "INSERT INTO {} (aggregatetype, aggregateid, type, created_at)"
    " SELECT 'order', %s, 'created', now() - interval '2 days'"
    " FROM generate_series(1, %s::int)"
)

FORGET_YOUNG = "DELETE FROM outbox WHERE created_at > now() - interval '1 hour'"
"""Deletes recent rows, because any row older than an unproven one is unproven too."""


@pytest.fixture
async def shop(source_of: Callable[..., Awaitable[Any]], tmp_path: Path) -> FileRelay:
    """A database with an outbox, and no relay yet."""
    source = await source_of("18", "pgoutput")
    await source.execute(OUTBOX)
    return FileRelay(source=source, path=tmp_path / "events")


async def insert(shop: FileRelay, key: str, count: int, table: str = "outbox") -> None:
    await shop.source.execute(OLD.format(table), key, count)


async def left(shop: FileRelay, table: str = "outbox") -> dict[str, int]:
    """Count the old rows per key."""
    rows = await shop.source.fetch(
        f"SELECT aggregateid, count(*) FROM {table}"
        " WHERE created_at < now() - interval '1 hour' GROUP BY 1"
    )
    return {row["aggregateid"]: row["count"] for row in rows}


async def pruned_to(
    shop: FileRelay, expected: dict[str, int], *, is_told: bool = True
) -> dict[str, Any] | None:
    """Run a relay that prunes, until exactly the expected old rows remain.

    Returns what it logged about them.
    """
    async with shop.process(**PRUNING) as relay:
        await relay.streaming()
        await insert(shop, "streamed", 3)

        async def is_done() -> bool:
            await shop.source.insert_event(key="young")  # these advance the horizon
            return "streamed" not in await left(shop) and await left(shop) == expected

        await eventually(is_done, 30.0, what=f"the old rows left are {expected}")
        told = None
        if expected and is_told:
            told = await relay.logged(event="rows_not_proven_published")
            assert told["rows"] == sum(expected.values())
        assert await relay.stop() == 0
    return told


async def test_rows_from_before_the_relay_are_kept_until_replayed(
    shop: FileRelay,
) -> None:
    """For example, after replacing another relay that polled the table."""
    await insert(shop, "pending", 10)
    assert (await shop.cdc("init", "--yes"))[0] == 0

    told = await pruned_to(shop, {"pending": 10})

    assert told is not None
    command = *told["remedy"].partition(": cdc ")[2].split(), "--yes"
    code, out, _err = await shop.cdc("prune", "--yes", "--keep", "1h", "--json")
    assert (code, json.loads(out)[0]["unproven"]) == (0, 10)
    assert json.loads(out)[0]["remedy"] == told["remedy"]
    async with shop.process() as relay:
        await relay.streaming()
        code, out, err = await shop.cdc(*command)
        await relay.streaming()
        assert await relay.stop() == 0

    assert code == 0, err
    assert "10 events published" in out
    keys = Counter(event["key"] for event in shop.events())
    assert (keys["pending"], keys["streamed"]) == (10, 3)
    code, out, _err = await shop.cdc("prune", "--yes", "--keep", "1h")
    assert (code, await left(shop)) == (0, {})
    assert "10 rows deleted" in out


@pytest.mark.parametrize(
    "rewrite",
    [
        "UPDATE outbox SET type = 'sent'",
        "ALTER TABLE outbox ADD COLUMN luck float DEFAULT random()",
        "ALTER TABLE outbox ALTER COLUMN type TYPE varchar(99)",
    ],
)
@pytest.mark.slow
async def test_unpublished_row_is_still_kept_after_it_is_rewritten(
    shop: FileRelay, rewrite: str
) -> None:
    """Its new xid makes it look as if it was written while the relay ran.

    Migrations cause this, as do pollers that mark rows. The remedy still finds it.
    """
    await insert(shop, "pending", 10)
    assert (await shop.cdc("init", "--yes"))[0] == 0
    await pruned_to(shop, {"pending": 10})

    await shop.source.execute(rewrite)

    told = await pruned_to(shop, {"pending": 10})
    assert told is not None
    command = *told["remedy"].partition(": cdc ")[2].split(), "--yes"
    code, out, err = await shop.cdc(*command)
    assert code == 0, err
    assert "10 events published" in out
    await pruned_to(shop, {})


@pytest.mark.parametrize("is_made_again", [False, True])
async def test_rows_between_init_and_first_start_are_pruned_if_streamed(
    shop: FileRelay, *, is_made_again: bool
) -> None:
    assert (await shop.cdc("init", "--yes"))[0] == 0
    await insert(shop, "first", 3)
    if is_made_again:
        await shop.source.drop_slot()
        await shop.source.create_slot()
        await pruned_to(shop, {"first": 3})
        return

    await pruned_to(shop, {})

    assert [event["key"] for event in shop.events()][:3] == ["first"] * 3


async def test_rows_of_an_added_or_readded_table_are_kept(shop: FileRelay) -> None:
    await shop.source.execute("CREATE TABLE returns (LIKE outbox INCLUDING ALL)")
    await insert(shop, "before", 4, "returns")
    assert (await shop.cdc("init", "--yes"))[0] == 0
    await pruned_to(shop, {})
    both: dict[str, Any] = {"CDC_OUTBOX__TABLES": "public.outbox,public.returns"}
    assert (await shop.cdc("init", "--yes", **both))[0] == 0

    async with shop.process(**PRUNING, **both) as relay:
        await relay.streaming()
        await insert(shop, "streamed", 3, "returns")

        async def is_done() -> bool:
            await shop.source.insert_event(key="young")
            return await left(shop, "returns") == {"before": 4}

        await eventually(is_done, 30.0, what="what was streamed of it is deleted")
        assert await relay.stop() == 0
    await pruned_to(shop, {})
    await insert(shop, "away", 5, "returns")
    await pruned_to(shop, {})
    async with shop.process(**PRUNING, **both) as relay:
        told = await relay.logged(event="rows_not_proven_published")
        assert (told["table"], told["rows"]) == ("public.returns", 9)
        assert await relay.stop() == 0
    assert await left(shop, "returns") == {"before": 4, "away": 5}


async def test_rows_excluded_by_the_publication_are_kept(shop: FileRelay) -> None:
    """Another relay, or a poller, may be responsible for them."""
    await shop.source.execute(
        "CREATE PUBLICATION walferry FOR TABLE outbox WHERE (aggregateid <> 'mail')"
        " WITH (publish = 'insert')"
    )
    assert (await shop.cdc("init", "--yes"))[0] == 0
    await insert(shop, "mail", 4)
    await pruned_to(shop, {"mail": 4}, is_told=False)

    code, out, _err = await shop.cdc("prune", "--yes", "--keep", "1h", "--json")

    (done,) = json.loads(out)
    assert (code, done["deleted"], done["unproven"]) == (0, 0, 0)
    assert await left(shop) == {"mail": 4}


@pytest.mark.parametrize("is_gap_accepted", [False, True])
async def test_rows_excluded_by_an_earlier_row_filter_are_kept(
    shop: FileRelay, *, is_gap_accepted: bool
) -> None:
    """They are far below the horizon, as when the relay takes over from a poller."""
    await shop.source.execute(
        "CREATE PUBLICATION walferry FOR TABLE outbox WHERE (aggregateid <> 'mail')"
        " WITH (publish = 'insert')"
    )
    assert (await shop.cdc("init", "--yes"))[0] == 0
    await insert(shop, "mail", 4)
    await pruned_to(shop, {"mail": 4}, is_told=False)

    await shop.source.execute("ALTER PUBLICATION walferry SET TABLE outbox")
    await shop.source.execute(FORGET_YOUNG)
    if is_gap_accepted:
        gap = accepted_gap(await shop.refuses())
        assert (await shop.cdc("adopt", "--yes", "--accept-gap", gap))[0] == 0
    else:
        code, _out, err = await shop.cdc("resnapshot", "--yes")
        assert code == 0, err

    await pruned_to(shop, {"mail": 4})


async def test_row_of_a_transaction_older_than_the_publication_is_kept(
    shop: FileRelay,
) -> None:
    """It is not in the stream, and was invisible when the relay started."""
    await shop.source.execute("CREATE TABLE returns (LIKE outbox INCLUDING ALL)")
    assert (await shop.cdc("init", "--yes"))[0] == 0
    both: dict[str, Any] = {"CDC_OUTBOX__TABLES": "public.outbox,public.returns"}
    async with await connect(shop.source.dsn) as writer, writer.transaction():
        await writer.execute(OLD.format("returns"), ("open", 1))
        assert (await shop.cdc("init", "--yes", **both))[0] == 0
        async with shop.process(**both) as relay:
            await relay.streaming()
            assert await relay.stop() == 0

    async with shop.process(**PRUNING, **both) as relay:
        told = await relay.logged(event="rows_not_proven_published")
        assert (told["table"], told["rows"]) == ("public.returns", 1)
        assert await relay.stop() == 0


async def test_row_committed_during_a_replay_is_kept_until_the_next_replay(
    shop: FileRelay,
) -> None:
    """It is in neither the stream nor the remedy's snapshot."""
    await shop.source.execute("CREATE TABLE returns (LIKE outbox INCLUDING ALL)")
    assert (await shop.cdc("init", "--yes"))[0] == 0
    both: dict[str, Any] = {"CDC_OUTBOX__TABLES": "public.outbox,public.returns"}
    async with await connect(shop.source.dsn) as writer, writer.transaction():
        await writer.execute(OLD.format("returns"), ("open", 1))
        assert (await shop.cdc("init", "--yes", **both))[0] == 0
        async with shop.process(**both) as relay:
            await relay.streaming()
            assert await relay.stop() == 0
        code, out, err = await shop.cdc("replay", "--yes", "--unproven", **both)
        assert (code, out[:16]) == (0, "0 rows published"), err

    async with shop.process(**PRUNING, **both) as relay:
        told = await relay.logged(event="rows_not_proven_published")
        assert (told["table"], told["rows"]) == ("public.returns", 1)
        assert await relay.stop() == 0
    code, out, err = await shop.cdc("replay", "--yes", "--unproven", **both)

    assert (code, out[:15]) == (0, "1 row published"), err
    async with shop.process(**PRUNING, **both) as relay:
        await relay.streaming()

        async def is_deleted() -> bool:
            await shop.source.insert_event(key="young")
            return await left(shop, "returns") == {}

        await eventually(is_deleted, 30.0, what="what is published now is deleted")
        assert await relay.stop() == 0


async def test_new_slot_misses_no_rows_of_concurrent_writers(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """It was created after the publication, once all earlier transactions had ended."""
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    relay, store = relay_source(source), MemoryPositions()
    async with (
        await connect(source.dsn) as writer,
        writer.transaction(),
        inspect(relay, store) as state,
    ):
        await writer.execute(OLD.format("outbox"), ("open", 1))
        await prepare(state)
        kept = await store.read(relay.name)

    assert kept is not None
    assert [table.gaps for table in parse(kept.document).coverage.covered] == [()]


async def test_skipped_rows_are_kept_and_earlier_ones_pruned(
    shop: FileRelay,
) -> None:
    assert (await shop.cdc("init", "--yes"))[0] == 0
    async with shop.process() as relay:
        await relay.streaming()
        await insert(shop, "published", 4)
        xmin = "SELECT max(xmin::text::int8) FROM outbox WHERE aggregateid <> 'young'"
        newest = await shop.source.value(xmin)

        async def is_certain() -> bool:
            await shop.source.insert_event(key="young")
            return (shop.position().coverage.horizon or 0) > int(newest)

        await eventually(is_certain, 30.0, what="the horizon has passed them")
        assert await relay.stop() == 0
    await insert(shop, "given up", 5)
    await shop.source.advance_slot()
    gap = accepted_gap(await shop.refuses())
    assert (await shop.cdc("adopt", "--yes", "--accept-gap", gap))[0] == 0
    await shop.source.execute(FORGET_YOUNG)

    await pruned_to(shop, {"given up": 5})


async def test_resnapshot_makes_only_the_rows_that_it_scanned_prunable(
    shop: FileRelay,
) -> None:
    await insert(shop, "left out", 4)
    await shop.source.execute(
        "UPDATE outbox SET created_at = now() - interval '9 days'"
    )
    await insert(shop, "looked at", 5)
    assert (await shop.cdc("init", "--yes"))[0] == 0
    since = await shop.source.value("SELECT (now() - interval '5 days')::text")

    code, _out, err = await shop.cdc("resnapshot", "--since", since, "--yes")

    assert code == 0, err
    await pruned_to(shop, {"left out": 4})
    code, _out, err = await shop.cdc("resnapshot", "--all", "--yes")
    assert code == 0, err
    await pruned_to(shop, {})


async def test_position_of_an_older_release_allows_no_pruning_until_a_replay(
    shop: FileRelay,
) -> None:
    """It does not record where each table's coverage began.

    The remedy does not republish events that the sink already has.
    """
    assert (await shop.cdc("init", "--yes"))[0] == 0
    await shop.run_once()
    await insert(shop, "unknown", 3)
    entries = json.loads(shop.sidecar.read_text("utf-8"))
    del entries[shop.name]["position"]["covered"]
    shop.sidecar.write_text(json.dumps(entries), "utf-8")
    await shop.source.execute(FORGET_YOUNG)

    await pruned_to(shop, {"unknown": 3})

    code, out, err = await shop.cdc("replay", "--yes", "--unproven")
    assert code == 0, err
    assert out.startswith("0 rows published")
    code, out, _err = await shop.cdc("prune", "--yes", "--keep", "1h")
    assert (code, await left(shop)) == (0, {})


@pytest.mark.parametrize("published", [0, 10])
async def test_replay_that_lost_its_lock_sends_no_more_and_stores_nothing(
    shop: FileRelay, published: int
) -> None:
    """Another relay may have taken over and advanced the position."""
    source = shop.source
    await insert(shop, "pending", 10)
    assert (await shop.cdc("init", "--yes"))[0] == 0
    relay, sink, store = relay_source(source), MemorySink(), MemoryPositions()
    sink.positions = store
    async with running(relay, sink, store=store):
        await source.insert_event()
        await sink.wait_for(1)
    kept = dict(store.kept)

    def lose_lock(_progress: Progress) -> None:
        if len(sink.events) < 1 + published:
            return
        with psycopg.connect(source.dsn) as other:
            other.execute(
                "SELECT pg_terminate_backend(pid, 5000) FROM pg_locks"
                " WHERE locktype = 'advisory' AND granted"
            )

    with pytest.raises(ServerUnavailable, match="this relay has lost its leader lock"):
        await replay(
            relay, sink, ReplayRequest(unproven=True), lose_lock, replay_unproven
        )

    assert len(sink.events) == 1 + published
    assert store.kept == kept
