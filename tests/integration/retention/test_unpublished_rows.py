"""No row is deleted that may never have been published, whatever became of the relay.

Such rows are counted and named, and after the command that is named with them they go.
"""

from __future__ import annotations

import json
from collections import Counter
from typing import TYPE_CHECKING, Any

import psycopg
import pytest

from cdc.position import parse
from cdc.recovery.replay import ReplayRequest, replay
from cdc.sources.slot.lease import inspect, prepare
from cdc.sources.slot.replay import replay_unproven
from cdc.testing import MemoryPositions, MemorySink
from slots.errors import ServerUnavailable
from tests.relays.in_process import relay_source, running
from tests.relays.to_file import FileRelay, accepted_gap
from tests.servers.postgres import OUTBOX, connect
from tests.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from cdc.recovery.progress import Progress
    from tests.servers.postgres import Source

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
"""A row that tells an earlier time than those from before the relay is doubted, too."""


@pytest.fixture
async def shop(source_of: Callable[..., Awaitable[Any]], tmp_path: Path) -> FileRelay:
    """A service with an outbox, and no relay yet."""
    source = await source_of("18", "pgoutput")
    await source.execute(OUTBOX)
    return FileRelay(source=source, path=tmp_path / "events")


async def insert(shop: FileRelay, key: str, count: int, table: str = "outbox") -> None:
    await shop.source.execute(OLD.format(table), key, count)


async def left(shop: FileRelay, table: str = "outbox") -> dict[str, int]:
    """Count the old rows by their key."""
    rows = await shop.source.fetch(
        f"SELECT aggregateid, count(*) FROM {table}"
        " WHERE created_at < now() - interval '1 hour' GROUP BY 1"
    )
    return {row["aggregateid"]: row["count"] for row in rows}


async def pruned_to(
    shop: FileRelay, expected: dict[str, int], *, is_told: bool = True
) -> dict[str, Any] | None:
    """Let a relay carry and prune until these old rows are left; no others may go.

    Returns what its log says of them.
    """
    async with shop.process(**PRUNING) as relay:
        await relay.streaming()
        await insert(shop, "streamed", 3)

        async def is_done() -> bool:
            await shop.source.insert_event(key="young")  # the horizon moves with these
            return "streamed" not in await left(shop) and await left(shop) == expected

        await eventually(is_done, 30.0, what=f"the old rows left are {expected}")
        told = None
        if expected and is_told:
            told = await relay.logged(event="rows_not_proven_published")
            assert told["rows"] == sum(expected.values())
        assert await relay.stop() == 0
    return told


async def test_rows_from_before_the_relay_stay_until_its_remedy_has_published_them(
    shop: FileRelay,
) -> None:
    """As behind a polling relay that has been replaced."""
    await insert(shop, "pending", 10)
    assert (await shop.cdc("init", "--yes"))[0] == 0

    told = await pruned_to(shop, {"pending": 10})

    assert told is not None
    command = told["remedy"].partition("run: cdc ")[2].split()
    code, out, _err = await shop.cdc("prune", "--yes", "--keep", "1h", "--json")
    assert (code, json.loads(out)[0]["unproven"]) == (0, 10)
    assert json.loads(out)[0]["remedy"] == told["remedy"]
    async with shop.process() as relay:
        await relay.streaming()
        code, _out, err = await shop.cdc(*command)
        assert code != 0
        assert "stop every relay of this name" in err
        assert await relay.stop() == 0

    code, out, err = await shop.cdc(*command)

    assert code == 0, err
    assert "10 rows published" in out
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
async def test_a_row_that_is_rewritten_is_not_proven_published_by_that(
    shop: FileRelay, rewrite: str
) -> None:
    """Its transaction id is a new one then, as if it had come while the relay ran.

    A polling relay that marks rows does that, and so do migrations. The remedy still
    finds them, too.
    """
    await insert(shop, "pending", 10)
    assert (await shop.cdc("init", "--yes"))[0] == 0
    await pruned_to(shop, {"pending": 10})

    await shop.source.execute(rewrite)

    told = await pruned_to(shop, {"pending": 10})
    assert told is not None
    command = told["remedy"].partition("run: cdc ")[2].split()
    code, out, err = await shop.cdc(*command)
    assert code == 0, err
    assert "10 rows published" in out
    await pruned_to(shop, {})


@pytest.mark.parametrize("is_made_again", [False, True])
async def test_rows_written_between_init_and_the_first_start_go_if_the_slot_has_them(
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


async def test_rows_of_a_table_that_is_added_or_put_back_stay(shop: FileRelay) -> None:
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


async def test_rows_that_the_publication_leaves_out_stay(shop: FileRelay) -> None:
    """They may be for another relay, or for one that polls."""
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
async def test_rows_that_the_publication_has_left_out_before_stay(
    shop: FileRelay, *, is_gap_accepted: bool
) -> None:
    """As when the relay takes over what a polling one was for: they lie far behind."""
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


async def test_a_row_of_a_transaction_that_is_older_than_its_publication_stays(
    shop: FileRelay,
) -> None:
    """It is not in the stream, and was not to be seen when the relay began."""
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


async def test_a_row_that_commits_during_the_remedy_stays_until_the_next_one(
    shop: FileRelay,
) -> None:
    """Neither the stream nor the snapshot that the remedy publishes has it."""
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


async def test_a_new_slot_has_the_rows_of_those_who_write_meanwhile(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """It was made behind the publication, when all before them had ended."""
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


async def test_rows_that_were_given_up_stay_and_those_before_them_go(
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


async def test_behind_a_resnapshot_only_what_it_looked_at_goes(shop: FileRelay) -> None:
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


async def test_of_what_an_older_version_has_stored_nothing_is_taken_for_published(
    shop: FileRelay,
) -> None:
    """Its horizon does not say where the tables' coverage began.

    What is there already is not published again by the remedy.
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


async def test_a_replay_that_has_lost_its_place_stores_nothing(shop: FileRelay) -> None:
    """Another relay may have taken it, and be further by now."""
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
        with psycopg.connect(source.dsn) as other:
            other.execute(
                "SELECT pg_terminate_backend(pid, 5000) FROM pg_locks"
                " WHERE locktype = 'advisory' AND granted"
            )

    with pytest.raises(ServerUnavailable, match="this relay has lost its leader lock"):
        await replay(
            relay, sink, ReplayRequest(unproven=True), lose_lock, replay_unproven
        )

    assert len(sink.events) == 11
    assert store.kept == kept
