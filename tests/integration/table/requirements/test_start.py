"""What a session reads at startup, and which catalog changes end it."""

lazy from collections.abc import Awaitable, Callable

import pytest

from cdc.errors import OperatorNeeded, RequirementMissing
from cdc.outbox import TableName
from cdc.sources.slot.verification.requirements import still_covered
from cdc.table.catalog.tables import partition_root
from tests.integration.table.requirements.stage import PARTITIONED, Stage
from walferry_base.postgres import connect
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres

OUTBOX = TableName("public", "outbox")


async def test_source_info_matches_server(stage: Stage) -> None:
    oid = await stage.source.value("SELECT 'outbox'::regclass::oid::int")

    facts = await stage.facts()

    assert facts.slot.name == stage.source.slot
    assert facts.slot.confirmed_flush_lsn is not None
    assert facts.tables == {OUTBOX: oid}
    assert facts.partitioned == frozenset()


async def test_nested_domains_resolve_to_bytea(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    source = await source_of("15", "wal2json")
    await source.create_outbox()
    stage = Stage(source)
    await stage.run(
        'CREATE DOMAIN "Raw" AS bytea; CREATE DOMAIN deeper AS "Raw";'
        "CREATE DOMAIN plain AS text;"
        'ALTER TABLE outbox ADD a bytea, ADD b "Raw", ADD c deeper, ADD d plain;'
        "INSERT INTO outbox (aggregatetype, aggregateid, type, a, b, c, d)"
        " VALUES ('t', 'k', 'x', '\\x00', '\\x00', '\\x00', 'text')"
    )

    facts = await stage.facts()

    oids = await source.fetch(
        "SELECT oid::int FROM pg_type WHERE typname IN ('bytea', 'Raw', 'deeper')"
    )
    domains = {oid for oid, base in facts.base_types.items() if base == 17}
    assert {17, *domains} == {row["oid"] for row in oids}


UNCOVERED = {
    "table dropped": "DROP TABLE outbox",
    "table renamed": "ALTER TABLE outbox RENAME TO outbox_old",
    "table no longer published": "ALTER PUBLICATION walferry DROP TABLE outbox",
    "publication dropped": "DROP PUBLICATION walferry",
    "inserts no longer published": "ALTER PUBLICATION walferry SET (publish='delete')",
    "column renamed": "ALTER TABLE outbox RENAME aggregateid TO agg",
    "column dropped": "ALTER TABLE outbox DROP COLUMN payload",
}


@pytest.mark.parametrize("change", UNCOVERED.values(), ids=list(UNCOVERED))
async def test_run_ends_when_table_is_no_longer_published(
    stage: Stage, change: str
) -> None:
    facts = await stage.facts()
    async with await connect(stage.target) as connection:
        await still_covered(connection, stage.wanted(), facts)

        await stage.run(change)

        with pytest.raises(RequirementMissing) as ended:
            await still_covered(connection, stage.wanted(), facts)
    assert ended.value.hint


async def test_recreated_table_needs_operator(
    stage: Stage,
) -> None:
    """The publication includes it again, but rows may have been missed meanwhile."""
    facts = await stage.facts()
    await stage.run(
        "CREATE TABLE copy (LIKE outbox INCLUDING ALL); DROP TABLE outbox;"
        "ALTER TABLE copy RENAME TO outbox; ALTER PUBLICATION walferry ADD TABLE outbox"
    )

    async with await connect(stage.target) as connection:
        with pytest.raises(OperatorNeeded, match=r"public\.outbox was dropped"):
            await still_covered(connection, stage.wanted(), facts)


async def test_harmless_ddl_does_not_stop_the_relay(stage: Stage) -> None:
    facts = await stage.facts()
    await stage.run(
        "ALTER TABLE outbox ADD note text DEFAULT 'd'; CREATE TABLE noise (a int);"
        "ALTER TABLE outbox ALTER type TYPE varchar(80)"
    )

    async with await connect(stage.target) as connection:
        await still_covered(connection, stage.wanted(), facts)


async def test_renamed_column_works_while_both_names_are_mapped(
    stage: Stage,
) -> None:
    wanted = stage.wanted(groups=(("id",), ("aggregateid", "agg")))
    facts = await stage.facts(wanted)
    await stage.run("ALTER TABLE outbox RENAME aggregateid TO agg")

    async with await connect(stage.target) as connection:
        await still_covered(connection, wanted, facts)


async def test_partitions_resolve_to_their_root(stage: Stage) -> None:
    """Includes a subpartition created while the relay runs."""
    await stage.run(
        f"DROP TABLE outbox; {PARTITIONED}; ALTER PUBLICATION walferry ADD TABLE outbox"
    )
    facts = await stage.facts()
    await stage.run(
        "CREATE TABLE outbox_b PARTITION OF outbox FOR VALUES IN ('b')"
        " PARTITION BY HASH (id);"
        'CREATE TABLE "Leaf 1" PARTITION OF outbox_b'
        " FOR VALUES WITH (MODULUS 1, REMAINDER 0);"
        "CREATE TABLE apart (a int); CREATE INDEX apart_index ON apart (a)"
    )

    assert facts.partitioned == {OUTBOX}
    async with await connect(stage.target) as connection:
        await still_covered(connection, stage.wanted(), facts)
        whole = (OUTBOX, facts.tables[OUTBOX])
        for part in ("outbox", "outbox_a", "outbox_b", "Leaf 1"):
            assert await partition_root(connection, "public", part) == whole
        apart = await partition_root(connection, "public", "apart")
        assert apart is not None
        assert apart[0] == TableName("public", "apart")
        assert await partition_root(connection, "public", "apart_index") is None
        assert await partition_root(connection, "public", "outbox_z") is None
        await stage.run("ALTER TABLE outbox DETACH PARTITION outbox_b")
        detached = await partition_root(connection, "public", "Leaf 1")
        assert detached is not None
        assert detached[0] == TableName("public", "outbox_b")


async def test_unusual_table_names_match_exactly(stage: Stage) -> None:
    """Dots, commas, spaces, capitals, and a lower-case namesake."""
    await stage.run(
        'CREATE SCHEMA "We.ird Sch"; CREATE SCHEMA "we.ird sch";'
        'CREATE TABLE "We.ird Sch"."Out,box*" (LIKE outbox INCLUDING ALL);'
        'CREATE TABLE "we.ird sch"."out,box*" (LIKE outbox INCLUDING ALL);'
        'ALTER PUBLICATION walferry ADD TABLE "We.ird Sch"."Out,box*"'
    )
    odd = TableName("We.ird Sch", "Out,box*")

    facts = await stage.facts(stage.wanted('"We.ird Sch"."Out,box*"'))

    assert list(facts.tables) == [odd]
    oid = await stage.source.value(
        "SELECT c.oid::int FROM pg_class c WHERE relname = 'Out,box*'"
    )
    assert facts.tables[odd] == oid


@pytest.mark.parametrize("written", ["public.Outbox", '"PUBLIC".outbox', "app.outbox"])
async def test_wrong_case_is_rejected_with_near_match(
    stage: Stage, written: str
) -> None:
    """Rejected before anything is read from the slot."""
    before = await stage.source.slot_row()

    with pytest.raises(RequirementMissing) as refused:
        await stage.facts(stage.wanted(written))

    assert "near match: public.outbox" in str(refused.value)
    assert refused.value.hint == "CDC_OUTBOX__TABLES=public.outbox"
    assert await stage.source.slot_row() == before
