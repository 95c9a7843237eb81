"""A restored or replaced server is not mistaken for the original.

It has the same identifiers, and its WAL may end after the stored position. It would
stream without an error, and its new commits would be skipped.
"""

import asyncio
from contextlib import asynccontextmanager
lazy from collections.abc import AsyncIterator, Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.harness import OPERATOR
from tests.relays.to_file import FileRelay
from tests.servers.postgres_copies import base_backup, cold_copy
from tests.waiting import eventually
from walferry_base.lsn import Lsn
lazy from cdc.local import LocalPostgres
lazy from tests.servers.postgres import Source

FOREIGN_WAL = "SELECT pg_logical_emit_message(false, 'foreign', repeat('x', 100000))"
USE_XIDS = (
    "DO $$ BEGIN FOR i IN 1..200 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP;"
    " END $$"
)
INSERT = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('order', 'k', 'T')"
    " RETURNING id::text"
)


@pytest.fixture(params=[("15", "wal2json"), ("18", "pgoutput")], ids="-".join)
async def shop(
    request: pytest.FixtureRequest,
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
    tmp_path: Path,
) -> FileRelay:
    """A relay that has published three events from a server that can be copied."""
    major, plugin = request.param
    source = await source_of(major, plugin, server=private_postgres(major))
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once()
    return shop


@asynccontextmanager
async def put_back(copy: LocalPostgres, shop: FileRelay) -> AsyncIterator[FileRelay]:
    """Start a copy in place of the server, which must be down."""
    with copy:
        there = shop.on(copy)
        yield there
        await there.source.disconnect()


async def carried_on(shop: FileRelay) -> None:
    """Write a megabyte of unrelated WAL, then let the relay publish more events."""
    for _ in range(10):
        await shop.source.fetch(FOREIGN_WAL)
    await shop.run_once(4)


async def copied(shop: FileRelay) -> LocalPostgres:
    """Copy the data directory, including the slot, and restart the server."""
    server = shop.source.server
    await shop.source.disconnect()
    server.stop()
    copy = cold_copy(server)
    server.start()
    return copy


async def written_past(there: FileRelay, position: Lsn) -> list[str]:
    """Commit events until the server's WAL is past an LSN."""
    ids: list[str] = []

    async def is_past() -> bool:
        ids.append(await there.source.insert_event(key="anew"))
        await there.source.fetch(FOREIGN_WAL)
        # The relay uses the flush LSN, and a logical message is flushed only by a later
        # commit.
        end = await there.source.value("SELECT pg_current_wal_flush_lsn()::text")
        return Lsn.parse(end) > position

    await eventually(is_past, what="the WAL ends behind the stored position")
    return ids


async def doubts(there: FileRelay) -> str:
    """Start the relay, which must stop without publishing or confirming anything.

    Returns its standard error.
    """
    events, end_lsn = there.events(), there.position().end_lsn
    slot_at = await there.slot_at()
    async with there.process(with_http=False) as relay:
        assert await relay.exited(30.0) == OPERATOR, relay.stderr
    assert there.events() == events
    assert there.position().end_lsn == end_lsn
    assert await there.slot_at() == slot_at
    assert "cdc recover" in relay.stderr
    assert (
        "unknown: the server's WAL history differs, so LSNs cannot be compared"
        in relay.stderr
    )
    return relay.stderr


async def test_restored_volume_with_new_writes_publishes_nothing(
    shop: FileRelay,
) -> None:
    """Neither the last event nor its replacement; every start reports it."""
    copy = await copied(shop)
    await shop.run_once(4)
    shop.source.server.stop()

    async with put_back(copy, shop) as there:
        await written_past(there, there.position().end_lsn)
        stderr = await doubts(there)
        assert "the last one delivered, does not end at" in stderr

        # The mismatch is stored, so the next start reports it before streaming.
        assert "does not end at" in await there.refuses()


async def test_restored_volume_with_few_writes_publishes_nothing(
    shop: FileRelay,
) -> None:
    copy = await copied(shop)
    await carried_on(shop)
    shop.source.server.stop()

    async with put_back(copy, shop) as there:
        await there.source.insert_event(key="anew")
        stored = there.position().end_lsn
        stderr = await there.refuses()
        assert f"before {stored} (the relay's position): it was restored" in stderr


async def test_restored_volume_with_extra_events_before_the_position_is_refused(
    shop: FileRelay,
) -> None:
    """The last event is the same, but only the copy has events after it."""
    copy = await copied(shop)
    async with shop.process() as relay:
        await relay.streaming()
        for _ in range(20):
            await shop.source.fetch(FOREIGN_WAL)
        # The messages may still be in the WAL buffers, beyond pg_current_wal_lsn().
        inserted = await shop.source.value("SELECT pg_current_wal_insert_lsn()::text")
        end = Lsn.parse(inserted)

        async def has_followed() -> bool:
            await shop.source.fetch(FOREIGN_WAL)
            return shop.position().end_lsn >= end

        await eventually(has_followed, 20.0, what="the position follows foreign WAL")
        assert await relay.stop() == 0
    shop.source.server.stop()

    async with put_back(copy, shop) as there:
        await written_past(there, there.position().end_lsn)
        assert "that this relay has never seen" in await doubts(there)


async def test_restored_volume_with_all_events_is_accepted(
    shop: FileRelay,
) -> None:
    """A copy taken when the relay stopped has the same history."""
    copy = await copied(shop)
    shop.source.server.stop()

    async with put_back(copy, shop) as there:
        anew = await written_past(there, there.position().end_lsn)
        async with there.process() as relay:
            await relay.streaming()
            await there.has(*anew)
            assert await relay.stop() == 0
        assert len(there.ids()) == len(set(there.ids()))


async def test_restored_backup_is_not_an_ordinary_slot_loss(
    shop: FileRelay,
) -> None:
    """It has no slots, and its WAL ends before the stored position."""
    backup = base_backup(shop.source.server)
    await carried_on(shop)
    shop.source.server.stop()

    async with put_back(backup, shop) as there:
        stored = there.position().end_lsn
        stderr = await there.refuses()
        assert f"before {stored} (the relay's position): it was restored" in stderr
        await written_past(there, stored)
        assert "no longer exists" in await there.refuses("slot_lost")
        assert await there.source.slot_row() is None


async def test_accept_gap_is_refused_on_a_restored_backup(shop: FileRelay) -> None:
    """A gap presumes the same history; here the stored horizon is meaningless."""
    backup = base_backup(shop.source.server)
    await shop.run_once(4)
    for _ in range(50):
        await shop.source.execute("SELECT pg_current_xact_id()")
    await shop.run_once(4)
    shop.source.server.stop()

    async with put_back(backup, shop) as there:
        stored = there.position()
        await written_past(there, stored.end_lsn)
        code, _out, err = await there.cdc(
            "adopt", "--yes", "--accept-gap", str(stored.end_lsn)
        )
        assert code == OPERATOR, err
        assert "history has diverged" in err
        assert await there.source.slot_row() is None
        assert there.position() == stored


RETURN = (
    "INSERT INTO returns (aggregatetype, aggregateid, type)"
    " VALUES ('return', 'a return', 'created')"
)
BOTH = {"CDC_OUTBOX__TABLES": "public.outbox,public.returns"}


@pytest.fixture
async def forgetful(
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
    tmp_path: Path,
) -> FileRelay:
    """A relay with two tables, on a server whose restart moves the slot back."""
    source = await source_of("15", "pgoutput", server=private_postgres("15"))
    await source.create_outbox()
    await source.execute("CREATE TABLE returns (LIKE outbox INCLUDING ALL)")
    await source.execute("ALTER PUBLICATION walferry ADD TABLE returns")
    return FileRelay(source=source, path=tmp_path / "events")


async def restarted(shop: FileRelay) -> None:
    await shop.source.disconnect()
    await asyncio.to_thread(shop.source.server.restart, "fast")
    assert await shop.slot_at() < shop.position().end_lsn


async def test_removing_an_outbox_table_is_not_mistaken_for_a_restore(
    forgetful: FileRelay,
) -> None:
    """Delivered events are not resent, and later ones are not omitted."""
    async with forgetful.process(with_http=True, **BOTH) as relay:
        await relay.streaming()
        first = await forgetful.source.insert_event()
        await forgetful.source.execute(RETURN)
        await eventually(lambda: len(forgetful.events()) == 2)
        assert await relay.stop() == 0
    await restarted(forgetful)
    await forgetful.source.execute("ALTER PUBLICATION walferry DROP TABLE returns")
    await forgetful.source.execute("DROP TABLE returns")

    (after,) = await forgetful.run_once(1)

    assert [forgetful.ids()[0], forgetful.ids()[2]] == [first, after]
    assert len(forgetful.ids()) == 3
    assert forgetful.position().recovery.doubt == ""


async def test_adding_an_outbox_table_is_not_mistaken_for_a_restore(
    forgetful: FileRelay,
) -> None:
    """It has rows where the relay's history had no events."""
    async with forgetful.process() as relay:
        await relay.streaming()
        await forgetful.has(await forgetful.source.insert_event())
        await forgetful.source.execute(RETURN)
        behind = await forgetful.source.value("SELECT pg_current_wal_lsn()::text")
        await eventually(lambda: forgetful.position().end_lsn >= Lsn.parse(behind))
        assert await relay.stop() == 0
    await restarted(forgetful)

    await forgetful.run_once(1, **BOTH)

    assert forgetful.position().recovery.doubt == ""


@pytest.mark.slow
async def test_xids_that_a_restored_volume_assigns_again_are_not_taken_as_published(
    shop,
):
    """No event is lost with the restore, so the stream finds no mismatch."""
    copy = await copied(shop)
    async with shop.process():
        await shop.source.execute(USE_XIDS)
        used = await shop.source.value("SELECT pg_current_xact_id()::text::int8")
        await eventually(lambda: (shop.position().coverage.horizon or 0) > used)
    started_us = shop.position().identity.server_started_us
    await shop.source.disconnect()
    shop.source.server.stop()

    async with put_back(copy, shop) as there:
        await there.source.fetch(FOREIGN_WAL.replace("false", "true"))
        async with there.process() as relay:
            await eventually(
                lambda: there.position().identity.server_started_us != started_us
            )
            assert await relay.stop() == 0
        await there.source.slot_at_rest()
        await there.source.fetch(
            "SELECT pg_drop_replication_slot(%s)", there.source.slot
        )
        missed = await there.source.value(INSERT)
        for _ in range(2):
            await there.source.execute(USE_XIDS)
        await there.succeeds("resnapshot", "--yes")

    assert shop.ids()[3:] == [missed]
