"""One scan summarizes a table, and later queries skip the rows before the selection."""

import pytest

from cdc.position import Latest, LeftOut
from cdc.sources.slot.recovery.deleted_rows import tables_in_doubt
from cdc.table.snapshot.bounds import Bounds
from cdc.table.snapshot.reader import open_snapshot
from tests.integration.table.snapshot.snapshots import events_of, keys, opened
from tests.relays.in_process import relay_source
from walferry_base.postgres import connect


@pytest.fixture
async def sequenced(plain):
    await plain.execute(
        "ALTER TABLE outbox ADD txid xid8 DEFAULT pg_current_xact_id(),"
        " ADD seq bigserial"
    )
    return plain


async def write(source, key, rows=1, created_at="2020-01-01"):
    """Insert rows, and return the id of their transaction."""
    async with await connect(relay_source(source).target) as connection:
        written = await connection.rows(
            "INSERT INTO public.outbox (aggregatetype, aggregateid, type, created_at)"
            " SELECT 'order', %s, 'x', %s::timestamptz FROM generate_series(1, %s)"
            " RETURNING txid::text::int8",
            [key, created_at, rows],
        )
    return written[0][0]


async def full_survey_from(source, horizon):
    """Return the full survey, the selected keys, and the tables in doubt."""
    relay, bounds = relay_source(source), Bounds(horizon=horizon)
    async with (
        await connect(relay.target) as connection,
        open_snapshot(connection, None) as snapshot,
    ):
        full = await snapshot.full_survey(
            relay.source, relay.mapping, bounds, recent_xid=horizon
        )
        events = await events_of(snapshot, relay, bounds, survey=full.survey)
        return full, keys(events), await tables_in_doubt(connection, full)


async def test_table_scan_counts_selected_and_omitted_rows_separately(sequenced):
    await write(sequenced, "old", created_at="-infinity")
    await write(sequenced, "old", created_at="infinity")
    old = await write(sequenced, "old", 1000, "2020-01-02 03:04:05.5Z")
    new = await write(sequenced, "new", 2, "2021-01-01Z")

    full, selected, doubts = await full_survey_from(sequenced, new)

    ((oid, summary),) = full.tables.items()
    latest = Latest("created_at", "2020-01-02 03:04:05.5+00")
    assert full.left_out == {oid: LeftOut(old + 1, latest)}
    assert (selected, doubts) == (["new", "new"], [])
    assert full.survey[:5] == (2, 1_609_459_200_000, "", [], new)
    assert not any(one.first_ctid.startswith("(0,") for one in summary.selected)
    assert not summary.is_interleaved


async def test_row_inserted_into_vacuumed_space_is_included_in_the_snapshot(sequenced):
    await write(sequenced, "old", 1000)
    first = await write(sequenced, "first")
    await sequenced.execute("UPDATE outbox SET type = 'y' WHERE seq = 500")
    await sequenced.execute("DELETE FROM outbox WHERE seq < 300")
    await sequenced.execute("VACUUM outbox")
    await write(sequenced, "second")

    full, selected, _ = await full_survey_from(sequenced, first)

    assert selected == ["old", "first", "second"]
    assert [one.is_interleaved for one in full.tables.values()] == [True]


async def test_empty_selection_has_no_rows(sequenced):
    last = await write(sequenced, "old", 3)
    relay, bounds = relay_source(sequenced), Bounds(horizon=last + 1)

    async with opened(relay) as snapshot:
        survey = await snapshot.survey(relay.source, relay.mapping, bounds)
        assert await events_of(snapshot, relay, bounds, survey=survey) == []
    assert survey[:2] == (0, snapshot.at_ms)


async def test_sequence_gap_after_the_last_published_row_is_a_possible_loss(sequenced):
    for deleted, is_in_doubt in (
        ([], False),
        ([1, 2], False),
        ([4], True),
        ([5], True),
        ([6], True),
        ([4, 5, 6], True),
        ([1, 2, 3, 4], True),
    ):
        await sequenced.execute("TRUNCATE outbox RESTART IDENTITY")
        await write(sequenced, "published", 3)
        horizon = await write(sequenced, "missed", 3)
        await sequenced.execute("DELETE FROM outbox WHERE seq = ANY (%s)", deleted)

        full, _, doubts = await full_survey_from(sequenced, horizon)

        (oid,) = full.tables
        assert doubts == [oid] * is_in_doubt, deleted
