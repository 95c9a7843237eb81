"""Parked events in a table of the source database, on real servers."""

import asyncio
from typing import Any
lazy from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from cdc.check_result import Status
from cdc.errors import RequirementMissing, SinkDenied, SinkUnavailable, StreamLost
from cdc.sinks.stores import parking_table
from cdc.sinks.stores.parking_table import TableParking
from tests.servers.postgres import Source, connect
from tests.waiting import eventually
from walferry_base.postgres import Target
lazy from cdc.local import LocalPostgres

pytestmark = pytest.mark.postgres

TABLE = "public.walferry_parked"


def place_in(source: Source, **changes: Any) -> TableParking:
    return TableParking(Target(dsn=SecretStr(make_conninfo(source.dsn, **changes))))


async def all_of(place: TableParking, start: int = 0) -> list[tuple[str, bytes | None]]:
    return [record async for piece in place.read(start) for record in piece.records]


@pytest.fixture
async def database(source_of: Callable[..., Awaitable[Source]]) -> Source:
    return await source_of()


@pytest.fixture
async def place(database: Source) -> AsyncIterator[TableParking]:
    async with place_in(database) as entered:
        await entered.make()
        yield entered


async def test_appended_records_are_read_in_order(
    database: Source, place: TableParking
) -> None:
    assert await all_of(place) == []
    await place.append([("b", b'{"n":1}'), ("a", b"\x00\xff")])
    (piece,) = [piece async for piece in place.read()]
    await place.append([("b", None), ("c", b"{}")])

    async with place_in(database) as other:
        assert await all_of(other, piece.next) == [("b", None), ("c", b"{}")]
        assert await all_of(other) == [("a", b"\x00\xff"), ("b", None), ("c", b"{}")]


async def test_only_the_latest_document_of_a_key_is_kept(
    database: Source, place: TableParking
) -> None:
    """Tombstones are deleted after a day."""
    await place.append([("a", b"1"), ("b", b"1"), ("a", b"2")])
    await place.append([("b", None)])
    assert await all_of(place) == [("a", b"2"), ("b", None)]
    assert await place.make() == []
    assert await all_of(place) == [("a", b"2"), ("b", None)]

    await database.execute(f"UPDATE {TABLE} SET parked_at = now() - interval '2 days'")
    assert await place.make() == []

    assert await all_of(place) == [("a", b"2")]


async def test_large_events_are_read_in_bounded_chunks(
    place: TableParking, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parking_table, "_PIECE_BYTES", 1000)
    monkeypatch.setattr(parking_table, "_ROWS_PER_QUERY", 5)
    records = [(f"{n}", b"x" * (800 if n < 4 else 1)) for n in range(20)]
    await place.append(records)

    pieces = [piece.records async for piece in place.read()]

    assert [record for piece in pieces for record in piece] == records
    assert [len(piece) for piece in pieces] == [2, 2, 5, 5, 5, 1]


async def test_reader_misses_nothing_from_concurrent_writers(
    database: Source, place: TableParking
) -> None:
    """The later writer waits; otherwise its number could appear before a lower one."""
    other = await connect(database.dsn)
    changes = parking_table._APPEND.replace("{}", TABLE)
    statement: Any = f"WITH server (is_same) AS (SELECT true), {changes} SELECT"
    async with other:
        async with other.transaction():
            await other.execute(
                statement, (parking_table._APPEND_LOCK_KEY, ["a"], [b"{}"])
            )
            appending = asyncio.create_task(place.append([("b", b"{}")]))
            await eventually(
                lambda: database.value(
                    "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"
                    " AND NOT granted AND database = (SELECT oid FROM pg_database"
                    " WHERE datname = current_database())"
                ),
                what="it waits for its turn",
            )
        await appending

    assert await all_of(place) == [("a", b"{}"), ("b", b"{}")]


async def test_nothing_is_appended_after_the_slot_is_lost(place: TableParking) -> None:
    def gone() -> None:
        raise StreamLost

    place.before_send = gone
    with pytest.raises(StreamLost):
        await place.append([("a", b"{}")])

    assert await all_of(place) == []


@pytest.mark.parametrize("size", [2, 2_000_000])
async def test_open_store_refuses_writes_after_a_server_restart(
    size: int,
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    server = private_postgres("18")
    async with place_in(await source_of("18", server=server)) as place:
        await place.make()
        await place.append([("a", b"{}")])
        await asyncio.to_thread(server.restart, "immediate")

        with pytest.raises(SinkUnavailable, match="restarted or replaced"):
            await place.append([("a", None), ("b", bytes(size))])

    async with place:
        await place.append([("c", b"{}")])
        assert await all_of(place) == [("a", b"{}"), ("c", b"{}")]


async def test_missing_table_reads_as_empty_refuses_appends_and_keeps_no_connection(
    database: Source,
) -> None:
    async def is_disconnected() -> bool:
        return not await database.value(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'parking'"
            " AND datname = current_database()"
        )

    async with place_in(database, application_name="parking") as place:
        assert await all_of(place) == []
        await eventually(is_disconnected)  # a backend briefly outlives its client
        with pytest.raises(RequirementMissing, match=TABLE) as missing:
            await place.append([("a", b"{}")])
        assert missing.value.hint == "cdc init"
        (one,) = await place.check()
        assert (one.status, one.remedy) == (Status.FAILURE, "cdc init")

        assert await place.make() == [f"table {TABLE} created"]

        assert (await place.check())[0].status is Status.OK
        assert await all_of(place) == []


@pytest.mark.usefixtures("place")
async def test_missing_privilege_error_gives_the_grant(database: Source) -> None:
    role = f"role_{database.slot}"
    await database.execute(f'CREATE ROLE "{role}" LOGIN')
    try:
        async with place_in(database, user=role) as limited:
            with pytest.raises(SinkDenied) as denied:
                await all_of(limited)
            with pytest.raises(SinkDenied):
                await limited.append([("a", b"{}")])
            assert (await limited.check())[0].remedy == denied.value.hint

            await database.execute(denied.value.hint)

            await limited.append([("a", b"{}")])
            assert await all_of(limited) == [("a", b"{}")]
            assert (await limited.check())[0].status is Status.OK
    finally:
        await database.execute(f'DROP OWNED BY "{role}"; DROP ROLE "{role}"')


async def test_unavailable_server_is_a_retryable_error(
    database: Source,
) -> None:
    async with place_in(database, port="1") as place:
        with pytest.raises(SinkUnavailable):
            await all_of(place)


@pytest.mark.parametrize("may_be_pooled", [False, True])
async def test_large_documents_replace_and_are_replaced_in_order(
    database: Source, place: TableParking, *, may_be_pooled: bool
) -> None:
    large = bytes(range(251)) * 10_000
    await place.append([("a", b"1"), ("b's %s", b"2"), ("c", large)])
    records = [("b's %s", large), ("é", b""), ("c", None), ("d", large[1:])]

    target = Target(dsn=SecretStr(database.dsn), may_be_pooled=may_be_pooled)
    async with TableParking(target) as other:
        await other.append(records)

        assert await all_of(other) == [("a", b"1"), *records]
