"""A partition is dropped once it is old, fully acknowledged and not in use."""

import asyncio
lazy from collections.abc import Awaitable, Callable

import pytest
from psycopg.conninfo import make_conninfo

from cdc.retention import Retention
from tests.integration.retention.pruning import (
    HOUR,
    INSERT,
    certain,
    count,
    gap_until_now,
    pruned,
)
from tests.servers.postgres import Source, connect
from tests.waiting import eventually
from walferry_base.errors import ServerRefused

AT = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)"
    " VALUES ('o', 'late', 't', %s)"
)


async def exists(source: Source, name: str = "outbox_old") -> bool:
    return bool(await source.value("SELECT to_regclass(%s) IS NOT NULL", name))


async def test_old_acknowledged_partition_is_dropped(
    partitioned: Source,
) -> None:
    """The current and the default partition are only emptied, never dropped."""
    await partitioned.execute(INSERT, "2 hours", 4)
    await partitioned.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)"
        " VALUES ('o', 'k', 't', '1999-01-01')"
    )
    position = await certain(partitioned)

    would = await pruned(partitioned, position, dry_run=True)
    assert await exists(partitioned)
    done = await pruned(partitioned, position)

    assert done == would
    assert (done.dropped, done.deleted, done.warnings) == (["outbox_old"], 5, [])
    assert not await exists(partitioned)
    assert await exists(partitioned, "outbox_current")
    assert await exists(partitioned, "outbox_rest")
    assert await count(partitioned) == 0


async def test_partition_with_one_unacknowledged_row_is_not_dropped(
    partitioned: Source,
) -> None:
    position = await certain(partitioned)
    await partitioned.execute(AT, "2001-06-01")

    done = await pruned(partitioned, position)

    assert (done.dropped, done.deleted, done.unacknowledged) == ([], 20, 1)
    assert await exists(partitioned)


async def test_partition_with_rows_not_known_to_be_published_is_kept(
    partitioned: Source,
) -> None:
    before = await gap_until_now(partitioned, 0)
    await partitioned.execute(AT, "2001-06-02")

    done = await pruned(partitioned, await certain(partitioned, before))

    assert (done.dropped, done.deleted, done.unproven) == ([], 1, 20)
    assert await exists(partitioned)


@pytest.mark.parametrize("is_at_once", [False, True])
async def test_existing_rows_of_an_attached_partition_are_kept(
    partitioned: Source, *, is_at_once: bool
) -> None:
    """They were written to a table that the relay did not read."""
    covered = await certain(partitioned)
    statements = (
        "CREATE TABLE moved (LIKE outbox INCLUDING ALL)",
        (
            "INSERT INTO moved (aggregatetype, aggregateid, type, created_at)"
            " VALUES ('o', 'k', 't', '2000-01-01')"
        ),
        (
            "ALTER TABLE outbox ATTACH PARTITION moved"
            " FOR VALUES FROM ('2000-01-01') TO ('2001-01-01')"
        ),
    )
    for statement in [";".join(statements)] if is_at_once else statements:
        await partitioned.execute(statement)
    await partitioned.execute(AT, "2000-01-02")
    now = await certain(partitioned)

    done = await pruned(
        partitioned, now.with_coverage(covered=covered.coverage.covered)
    )

    assert (done.dropped, done.deleted, done.unproven) == (["outbox_old"], 1, 1)
    assert await partitioned.value("SELECT aggregateid FROM moved") == "k"


@pytest.mark.parametrize("with_txid", [False, True])
async def test_pruning_keeps_the_rows_that_a_partition_brought_even_if_updated(
    partitioned, with_txid
):
    """They predate the ATTACH and were never published, but now have a new xid."""
    if with_txid:
        await partitioned.execute(
            "ALTER TABLE outbox ADD txid xid8 DEFAULT pg_current_xact_id()"
        )
    covered = await certain(partitioned)
    await partitioned.execute("""
        CREATE TABLE created PARTITION OF outbox
            FOR VALUES FROM ('1999-01-01') TO ('2000-01-01');
        CREATE TABLE moved (LIKE outbox INCLUDING ALL);
        INSERT INTO moved (aggregatetype, aggregateid, type, created_at)
        VALUES ('o', 'k', 't', '2000-01-01');
        ALTER TABLE outbox ATTACH PARTITION moved
            FOR VALUES FROM ('2000-01-01') TO ('2001-01-01')
    """)
    await partitioned.execute(AT, "1999-06-01")
    async with await connect(partitioned.dsn) as migration:
        await migration.execute("UPDATE outbox SET type = 'migrated'")
    await eventually(
        lambda: partitioned.value(
            "SELECT pg_stat_get_tuples_updated('moved'::regclass)"
        )
    )
    now = await certain(partitioned)

    done = await pruned(
        partitioned, now.with_coverage(covered=covered.coverage.covered)
    )

    assert (done.dropped, done.unproven) == (["created", "outbox_old"], 1)
    assert await partitioned.value("SELECT aggregateid FROM moved") == "k"


async def test_partition_of_recent_rows_is_kept(partitioned: Source) -> None:
    done = await pruned(
        partitioned, await certain(partitioned), Retention(keep_s=100 * 365 * 86400.0)
    )

    assert (done.dropped, done.deleted) == ([], 0)
    assert await count(partitioned) == 20


@pytest.mark.parametrize("time", ["2001-06-01", "2003-01-01"])
async def test_open_transaction_prevents_the_drop_and_no_writer_waits(
    partitioned: Source, time: str
) -> None:
    """It has written to this partition, or to another one of the same table."""
    position = await certain(partitioned)
    async with (
        await connect(partitioned.dsn) as held,
        await connect(partitioned.dsn) as beside,
    ):
        await beside.execute("SET lock_timeout = '1s'")
        async with held.transaction():
            await held.execute(AT, (time,))
            pruning = asyncio.create_task(pruned(partitioned, position))
            written = 0
            while not pruning.done():
                await beside.execute(INSERT, ("1 minute", 1))
                written += 1
            done = await pruning
    assert (done.dropped, done.deleted) == ([], 20)
    assert "it is in use" in done.warnings[0]
    assert await count(partitioned) == written + 1


async def test_partition_detached_during_pruning_is_kept(
    partitioned: Source,
) -> None:
    """Pruning earlier partitions may take hours; here one of them is locked."""
    await partitioned.execute(
        "CREATE TABLE outbox_first PARTITION OF outbox"
        " FOR VALUES FROM ('2000-01-01') TO ('2001-01-01')"
    )
    await partitioned.execute(AT, "2000-06-01")
    position = await certain(partitioned)
    waits = "SELECT count(*) FROM pg_locks WHERE relation = 'outbox_first'::regclass"
    async with await connect(partitioned.dsn) as held, held.transaction():
        await held.execute("LOCK TABLE outbox_first IN ACCESS SHARE MODE")
        pruning = asyncio.create_task(pruned(partitioned, position))
        await eventually(lambda: partitioned.value(f"{waits} AND NOT granted"))
        await partitioned.execute("ALTER TABLE outbox DETACH PARTITION outbox_old")
        done = await pruning

    assert (done.dropped, done.deleted) == ([], 1)
    assert await count(partitioned, "outbox_old") == 20


async def test_row_committed_before_the_lock_prevents_the_drop(
    partitioned: Source,
) -> None:
    """It commits while the drop waits for its transaction."""
    position = await certain(partitioned)
    async with await connect(partitioned.dsn) as writer:
        await writer.execute("BEGIN")
        await writer.execute(AT, ("2001-06-01",))
        pruning = asyncio.create_task(pruned(partitioned, position))

        async def waits() -> bool:
            query = (
                "SELECT count(*) FROM pg_locks WHERE NOT granted"
                " AND relation = 'outbox_old'::regclass"
            )
            return bool(await partitioned.value(query))

        await eventually(waits, what="the drop waits for the writer")
        await writer.execute("COMMIT")
        done = await pruning

    assert (done.dropped, await count(partitioned)) == ([], 1)


async def test_partition_bound_that_is_not_a_time_drops_nothing(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """A text bound that looks like a date, below a partition by time."""
    source = await source_of("18", "pgoutput")
    await source.execute(
        "CREATE TABLE outbox (day text NOT NULL, created_at timestamptz NOT NULL)"
        " PARTITION BY RANGE (created_at)"
    )
    await source.execute(
        "CREATE TABLE outbox_all PARTITION OF outbox"
        " FOR VALUES FROM (MINVALUE) TO (MAXVALUE) PARTITION BY RANGE (day)"
    )
    await source.execute(
        "CREATE TABLE outbox_days PARTITION OF outbox_all"
        " FOR VALUES FROM ('19990101') TO ('20010101')"
    )
    await source.execute("INSERT INTO outbox VALUES ('20000101', now())")

    done = await pruned(source, await certain(source))

    assert (done.dropped, done.deleted, await count(source)) == ([], 0, 1)


async def test_subpartitions_are_dropped_by_their_own_bounds(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    source = await source_of("15", "pgoutput")
    await source.execute(
        "CREATE TABLE outbox (tenant int, created_at timestamp)"
        " PARTITION BY LIST (tenant)"
    )
    for tenant in (1, 2):
        await source.execute(
            f"CREATE TABLE outbox_{tenant} PARTITION OF outbox"
            f" FOR VALUES IN ({tenant}) PARTITION BY RANGE (created_at)"
        )
        await source.execute(
            f'CREATE TABLE "Outbox {tenant} ""2001""" PARTITION OF outbox_{tenant}'
            " FOR VALUES FROM ('2001-01-01') TO ('2002-01-01')"
        )
    await source.execute("INSERT INTO outbox VALUES (1, '2001-03-04')")

    done = await pruned(source, await certain(source))

    assert done.dropped == ['Outbox 1 "2001"', 'Outbox 2 "2001"']


async def test_role_without_ownership_deletes_the_rows_and_warns(
    partitioned: Source,
) -> None:
    role = f"pruner_{partitioned.slot}"
    await partitioned.execute(f"CREATE ROLE {role} LOGIN")
    try:
        for name in ("old", "current", "rest"):
            await partitioned.execute(
                f"GRANT SELECT, DELETE ON outbox_{name} TO {role}"
            )
        position = await certain(partitioned)
        dsn = make_conninfo(partitioned.dsn, user=role)
        plan = await pruned(partitioned, position, dsn=dsn, dry_run=True)
        done = await pruned(partitioned, position, dsn=dsn)
        assert (plan.dropped, plan.deleted) == (done.dropped, done.deleted) == ([], 20)
        assert plan.warnings == done.warnings
        (warning,) = done.warnings
        remedy = warning.partition("drop it: ")[2]
        await partitioned.execute(remedy)
        await partitioned.execute(
            f"ALTER TABLE outbox OWNER TO {role};"
            f" GRANT CREATE ON SCHEMA public TO {role}"
        )
        assert (await pruned(partitioned, position, dsn=dsn)).dropped == ["outbox_old"]
    finally:
        await partitioned.execute(f"REASSIGN OWNED BY {role} TO CURRENT_USER")
        await partitioned.execute(f"DROP OWNED BY {role}")
        await partitioned.execute(f"DROP ROLE {role}")


async def test_a_foreign_key_to_a_partition_is_named(partitioned: Source) -> None:
    """Neither the partition nor the referenced row can be removed."""
    await partitioned.execute("ALTER TABLE outbox ADD PRIMARY KEY (id, created_at)")
    await partitioned.execute(
        "CREATE TABLE receipts (id uuid, at timestamptz,"
        " CONSTRAINT of_event FOREIGN KEY (id, at) REFERENCES outbox (id, created_at))"
    )
    done = await pruned(partitioned, await certain(partitioned), HOUR)
    assert (done.dropped, done.deleted) == ([], 20)
    assert "not dropped" in done.warnings[0]
    assert "of_event" in done.warnings[0]

    await partitioned.execute(AT, "2001-06-01")
    await partitioned.execute("INSERT INTO receipts SELECT id, created_at FROM outbox")
    with pytest.raises(ServerRefused, match="receipts"):
        await pruned(partitioned, await certain(partitioned), HOUR)
    assert await count(partitioned) == 1
