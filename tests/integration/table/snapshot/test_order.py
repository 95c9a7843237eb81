"""Rows are read in commit order, as far as the table records it."""

import pytest
lazy from psycopg import AsyncConnection
lazy from psycopg.rows import DictRow

from cdc.table.snapshot.bounds import Bounds, parse_since
from tests.integration.table.snapshot.snapshots import keys, opened, replayed
from tests.relays.in_process import relay_source
from tests.servers.postgres import Source, connect
from tests.waiting import eventually


async def insert(connection: AsyncConnection[DictRow], *names: str) -> None:
    for name in names:
        await connection.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES (%s, %s, %s)",
            ("order", name, "x"),
        )


async def write_interleaved(source: Source) -> None:
    """Two transactions: ``a`` begins first, has a savepoint, and commits last."""
    async with await connect(source.dsn) as first, await connect(source.dsn) as second:
        await first.execute("BEGIN")
        await insert(first, "a1")
        await second.execute("BEGIN")
        await insert(second, "b1")
        await first.execute("SAVEPOINT s")
        await insert(first, "a2")
        await first.execute("RELEASE SAVEPOINT s")
        await insert(first, "a3")
        await insert(second, "b2")
        await second.execute("COMMIT")
        await first.execute("COMMIT")
    await source.insert_event("order", "c1")


async def test_replay_sorts_by_commit_time_then_by_statement_order(
    tracking: Source,
) -> None:
    await write_interleaved(tracking)

    events = await replayed(relay_source(tracking))

    assert keys(events) == ["b1", "b2", "a1", "a2", "a3", "c1"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_restored", "order"),
    [(False, "b1 a1"), (True, "a1 b1")],
)
async def test_commit_timestamp_of_a_txid_is_not_used_for_rows_copied_to_a_new_table(
    tracking: Source, *, is_restored: bool, order: str
) -> None:
    await tracking.execute(
        "ALTER TABLE outbox ADD txid xid8 DEFAULT pg_current_xact_id(),"
        " ADD seq bigserial"
    )
    async with await connect(tracking.dsn) as slow, slow.transaction():
        await insert(slow, "a1")
        await tracking.insert_event("order", "b1")
    await tracking.execute("UPDATE outbox SET type = type")
    await tracking.execute("SELECT pg_stat_force_next_flush()")
    updates = "SELECT pg_stat_get_tuples_updated('outbox'::regclass)"
    await eventually(lambda: tracking.value(updates), what="the update is counted")
    if is_restored:
        await tracking.execute(
            "ALTER TABLE outbox RENAME TO dumped; CREATE TABLE outbox AS TABLE dumped"
        )

    events = await replayed(relay_source(tracking))

    assert keys(events) == order.split()


async def test_replay_sorts_by_creation_time_without_commit_timestamps(
    plain: Source,
) -> None:
    await write_interleaved(plain)

    events = await replayed(relay_source(plain))

    assert keys(events) == ["a1", "a2", "a3", "b1", "b2", "c1"]


async def test_vacuum_full_does_not_change_the_replay_order(
    tracking: Source,
) -> None:
    """VACUUM FULL and FREEZE preserve each row's xmin."""
    await write_interleaved(tracking)
    await tracking.execute("VACUUM (FULL, FREEZE) outbox")

    events = await replayed(relay_source(tracking))

    assert keys(events) == ["b1", "b2", "a1", "a2", "a3", "c1"]


async def test_since_an_event_id_includes_that_event_and_all_later_ones(
    tracking: Source,
) -> None:
    await write_interleaved(tracking)
    relay = relay_source(tracking)
    ids = {
        row["aggregateid"]: str(row["id"])
        for row in await tracking.fetch("SELECT id, aggregateid FROM outbox")
    }

    async def between(since: str, until: str | None = None) -> list[str]:
        bounds = Bounds(
            since=parse_since(ids[since]),
            until=None if until is None else parse_since(ids[until].upper()),
        )
        return keys(await replayed(relay, bounds))

    assert await between("b1") == ["b1", "b2", "a1", "a2", "a3", "c1"]
    assert await between("a2") == ["a2", "a3", "c1"]
    assert await between("b2", "a2") == ["b2", "a1", "a2"]
    assert await between("c1", "b1") == []


async def test_since_event_works_without_commit_timestamps(
    plain: Source,
) -> None:
    await write_interleaved(plain)
    event_id = await plain.value("SELECT id::text FROM outbox WHERE aggregateid = 'b2'")

    events = await replayed(
        relay_source(plain), Bounds(since=parse_since(str(event_id)))
    )

    assert keys(events) == ["a2", "b2", "c1"]


@pytest.mark.parametrize(
    ("change", "order"),
    [
        (
            "ADD txid xid8 DEFAULT pg_current_xact_id(), ADD seq bigserial",
            "a1 a2 a3 b1 b2 c1",
        ),
        ("ADD number bigserial", "a1 b1 a2 a3 b2 c1"),
    ],
)
async def test_sequence_numbers_keep_the_order_of_updated_rows(
    plain: Source, change: str, order: str
) -> None:
    await plain.execute(f"ALTER TABLE outbox DROP created_at, {change}")
    await write_interleaved(plain)
    await plain.execute(
        "UPDATE outbox SET type = 'y' WHERE aggregateid IN ('a1', 'b1')"
    )
    relay = relay_source(plain)

    assert keys(await replayed(relay)) == order.split()
    async with opened(relay) as snapshot:
        survey = await snapshot.survey(relay.source, relay.mapping, Bounds())
    assert bool(survey.disorder) == ("txid" not in change)


async def test_rows_copied_into_an_older_table_are_ordered_by_seq(tracking):
    """As after a restore whose txids happen to look plausible on the new server."""
    await tracking.execute(
        "ALTER TABLE outbox ADD txid xid8 DEFAULT pg_current_xact_id(),"
        " ADD seq bigserial; CREATE TABLE restored (LIKE outbox)"
    )
    async with await connect(tracking.dsn) as slow, slow.transaction():
        await insert(slow, "a1")
        await tracking.insert_event("order", "b1")
    await tracking.execute(
        "INSERT INTO restored TABLE outbox; ALTER TABLE outbox RENAME TO dumped;"
        " ALTER TABLE restored RENAME TO outbox"
    )

    assert keys(await replayed(relay_source(tracking))) == ["a1", "b1"]


@pytest.mark.slow
async def test_restored_row_does_not_join_the_transaction_that_reuses_its_txid(plain):
    await plain.execute(
        "ALTER TABLE outbox ADD txid xid8 DEFAULT pg_current_xact_id(),"
        " ADD seq bigserial"
    )
    reused = await plain.value(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, txid) VALUES ('order',"
        " 'restored', 'Placed', (pg_current_xact_id()::text::int8 + 500)::text::xid8)"
        " RETURNING txid::text::int8"
    )
    await plain.insert_event("order", "between")
    async with await connect(plain.dsn) as connection:
        current = 0
        while current < reused:
            async with connection.transaction():
                cursor = await connection.execute("SELECT txid_current()")
                current = (await cursor.fetchone())["txid_current"]
                if current >= reused:
                    await insert(connection, "new")

    events = await replayed(relay_source(plain))

    assert keys(events) == ["restored", "between", "new"]
