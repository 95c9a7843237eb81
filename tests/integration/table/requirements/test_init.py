"""What `cdc init` creates, what it leaves alone, and how it reports failures."""

import asyncio

import psycopg
import pytest

from cdc.errors import RequirementMissing
from cdc.outbox import TableName
from cdc.sources.slot.setup.init import init, plan
from cdc.table.requirements import init as making
from tests.integration.table.requirements.stage import PARTITIONED, Stage

pytestmark = pytest.mark.postgres

TABLES = 'public.outbox,public."Out,box"'


async def test_init_creates_everything_and_is_idempotent(
    bare_stage: Stage,
) -> None:
    stage = bare_stage
    wanted = stage.wanted(TABLES)

    assert await init(stage.target, wanted) == [
        "table public.outbox created",
        'table public."Out,box" created',
        "publication walferry created",
        f"slot {stage.source.slot} created (pgoutput)",
    ]

    assert await stage.unmet(wanted) == []
    facts = await stage.facts(wanted)
    assert list(facts.tables) == list(wanted.tables)
    assert await init(stage.target, wanted) == []


async def test_printed_statements_suffice(
    bare_stage: Stage,
) -> None:
    stage = bare_stage
    wanted = stage.wanted(TABLES)

    steps = (await plan(None, wanted)).steps
    await stage.run("\n".join(one for step in steps for one in step.sql))

    assert await stage.unmet(wanted) == []
    assert await init(stage.target, wanted) == []
    # Servers before 17 have no such column, and no failover slots.
    assert await stage.source.value(
        "SELECT to_jsonb(s) ->> 'failover' IS DISTINCT FROM 'false'"
        " FROM pg_replication_slots s WHERE slot_name = %s",
        wanted.slot,
    )


async def test_init_leaves_an_existing_table_unchanged(stage: Stage) -> None:
    await stage.source.drop_slot()
    await stage.run("DROP PUBLICATION walferry; ALTER TABLE outbox ADD mine int")
    await stage.source.insert_event()
    query = "SELECT xmin::text, oid FROM pg_class WHERE relname = 'outbox'"
    before = await stage.source.fetch(query)

    done = await init(stage.target, stage.wanted())

    assert [line.split()[0] for line in done[:2]] == ["publication", "slot"]
    (note,) = done[2:]
    assert note.startswith("public.outbox has rows from before the slot")
    assert await stage.source.fetch(query) == before
    assert await stage.source.value("SELECT count(*) FROM outbox") == 1


async def test_missing_table_is_added_to_publication(stage: Stage) -> None:
    wanted = stage.wanted("public.outbox,public.second")
    await stage.run("CREATE TABLE second (LIKE outbox INCLUDING ALL)")

    assert await init(stage.target, wanted) == [
        "publication walferry: public.second added"
    ]
    assert await stage.unmet(wanted) == []


async def test_init_does_not_alter_an_unsuitable_publication(
    stage: Stage,
) -> None:
    await stage.run("ALTER PUBLICATION walferry SET (publish = 'update')")

    with pytest.raises(RequirementMissing, match="does not publish inserts") as refused:
        await init(stage.target, stage.wanted())

    assert refused.value.hint.startswith("ALTER PUBLICATION")
    assert not await stage.source.value("SELECT pubinsert FROM pg_publication")


async def test_init_refuses_a_table_that_is_published_under_its_partitions_names(
    stage: Stage,
) -> None:
    await stage.run(
        f"DROP TABLE outbox; {PARTITIONED};"
        "ALTER PUBLICATION walferry ADD TABLE outbox;"
        "ALTER PUBLICATION walferry SET (publish_via_partition_root = false)"
    )

    with pytest.raises(RequirementMissing, match="under their partitions' names"):
        await init(stage.target, stage.wanted())


@pytest.mark.parametrize(
    ("made", "said"),
    [
        ("CREATE UNLOGGED TABLE odd (LIKE outbox)", "is unlogged"),
        ("CREATE VIEW odd AS TABLE outbox", "is a view"),
        ("CREATE TABLE odd (id uuid)", "has no column aggregateid"),
    ],
)
async def test_unsuitable_relation_is_not_added_to_a_publication(
    stage: Stage, made: str, said: str
) -> None:
    await stage.run(made)

    with pytest.raises(RequirementMissing, match=said):
        await init(stage.target, stage.wanted("public.odd", publication="second"))

    assert await stage.source.value("SELECT count(*) FROM pg_publication") == 1


async def test_mismatched_slot_is_never_replaced(stage: Stage) -> None:
    await stage.source.drop_slot()
    await stage.run(
        "SELECT pg_create_logical_replication_slot"
        f"('{stage.source.slot}', 'test_decoding')"
    )

    with pytest.raises(RequirementMissing, match="decodes with test_decoding"):
        await init(stage.target, stage.wanted())

    row = await stage.source.slot_row()
    assert row is not None
    assert row["plugin"] == "test_decoding"


async def test_table_differing_only_in_case_is_not_created(
    stage: Stage,
) -> None:
    with pytest.raises(RequirementMissing, match=r"but public\.outbox does") as refused:
        await init(stage.target, stage.wanted("public.OutBox"))

    assert "CDC_OUTBOX__TABLES=public.outbox" in refused.value.hint
    assert await stage.source.value("SELECT to_regclass('public.\"OutBox\"')") is None


async def test_table_with_custom_columns_is_not_created(
    bare_stage: Stage,
) -> None:
    stage = bare_stage
    wanted = stage.wanted("public.events", groups=(("event_id",),))

    with pytest.raises(RequirementMissing, match=r"public\.events does not exist"):
        await init(stage.target, wanted)

    assert await stage.source.value("SELECT to_regclass('public.events')") is None


async def test_missing_schema_is_reported(bare_stage: Stage) -> None:
    with pytest.raises(RequirementMissing, match='"shop" does not exist') as refused:
        await init(bare_stage.target, bare_stage.wanted("shop.outbox"))

    assert "schema" in refused.value.hint


async def test_slot_creation_times_out_and_names_writers(
    stage: Stage,
) -> None:
    """Works without pg_monitor too, and leaves no partial objects behind."""
    await stage.source.drop_slot()
    await stage.run(
        f"CREATE ROLE {stage.source.slot} LOGIN REPLICATION PASSWORD 'not-a-secret'"
    )
    try:
        async with await psycopg.AsyncConnection.connect(
            stage.source.dsn, application_name="slow-report"
        ) as writer:
            await writer.execute("SELECT pg_current_xact_id()")
            pid = writer.info.backend_pid
            stage.act_as(stage.source.slot)

            with pytest.raises(RequirementMissing) as gave_up:
                await init(stage.target, stage.wanted(), slot_timeout_s=0.3)

            await writer.rollback()
        assert f"pid {pid} " in str(gave_up.value)
        assert f"database {stage.source.database}" in str(gave_up.value)
        assert "slow-report" in str(gave_up.value)
        assert await stage.source.slot_row() is None
        assert await init(stage.target, stage.wanted()) != []
    finally:
        await stage.run(f"DROP ROLE {stage.source.slot}")


async def test_ddl_times_out_waiting_for_lock(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(making, "_LOCK_LIMIT_S", 0.2)
    await stage.run("ALTER PUBLICATION walferry DROP TABLE outbox")
    async with await psycopg.AsyncConnection.connect(stage.source.dsn) as holder:
        await holder.execute("LOCK TABLE outbox IN ACCESS EXCLUSIVE MODE")

        async with asyncio.timeout(10):
            with pytest.raises(RequirementMissing, match="locked"):
                await init(stage.target, stage.wanted())

        await holder.rollback()
    assert await init(stage.target, stage.wanted()) == [
        f"publication walferry: {TableName('public', 'outbox')} added"
    ]


@pytest.mark.parametrize("major", ["15"])
async def test_wal2json_gets_no_publication(bare_stage: Stage) -> None:
    wanted = bare_stage.wanted(plugin="wal2json")

    await init(bare_stage.target, wanted)

    assert await bare_stage.source.fetch("SELECT FROM pg_publication") == []
    assert await bare_stage.unmet(wanted) == []
