"""Only rows that are old and known to be acknowledged are deleted."""

import asyncio
lazy from collections.abc import Awaitable, Callable

import pytest
from pydantic import SecretStr

from cdc.errors import OperatorNeeded, RequirementMissing
from cdc.outbox import TableName
from cdc.parking.outcomes import HeldRows
from cdc.position import Gap, Latest
from cdc.retention import Retention, prune
from tests.integration.retention.pruning import (
    HOUR,
    INSERT,
    TABLES,
    at_horizon,
    certain,
    count,
    gap_until_now,
    next_xid,
    pruned,
)
from tests.servers.postgres import Source, connect
from tests.waiting import eventually
from walferry_base.postgres import Target
from walferry_base.postgres import connect as connect_pinned
lazy from cdc.local import LocalPostgres


async def test_only_old_acknowledged_rows_are_deleted(
    outbox: Source,
) -> None:
    """Many rows share one transaction and age; many others have distinct ages."""
    await outbox.execute(INSERT, "2 hours", 2500)
    for minutes in range(61, 91):
        await outbox.execute(INSERT, f"{minutes} minutes", 5)
    await outbox.execute(INSERT, "1 minute", 10)

    done = await pruned(
        outbox, await certain(outbox), Retention(keep_s=3600.0, batch_rows=100)
    )

    assert (done.deleted, done.unacknowledged) == (2650, 0)
    assert await count(outbox) == 10
    assert done.oldest == await outbox.value("SELECT min(created_at) FROM outbox")
    assert done.warnings == []


async def test_unacknowledged_row_is_kept_whatever_its_age(
    outbox: Source,
) -> None:
    await outbox.execute(INSERT, "2 hours", 5)
    position = await certain(outbox)
    await outbox.execute(INSERT, "10 years", 7)
    # An updated row is judged by the xid of its update.
    await outbox.execute(INSERT, "1 year", 1)
    await outbox.execute("UPDATE outbox SET type = 'u' WHERE aggregateid = '5'")

    done = await pruned(outbox, position)

    assert (done.deleted, done.unacknowledged) == (4, 9)
    assert await count(outbox) == 9
    assert done.oldest == await outbox.value("SELECT min(created_at) FROM outbox")


async def test_row_not_known_to_be_published_is_kept_and_counted(
    outbox: Source,
) -> None:
    """It either predates the relay, or was skipped."""
    await outbox.execute(INSERT, "2 hours", 3)
    before = await gap_until_now(outbox, 0)
    await outbox.execute(INSERT, "2 hours", 4)
    given_up = await next_xid(outbox)
    await outbox.execute(INSERT, "2 hours", 5)
    in_between = await gap_until_now(outbox, given_up)
    await outbox.execute(INSERT, "2 hours", 6)
    position = await certain(outbox, before, in_between)
    await outbox.execute(INSERT, "2 hours", 7)

    would = await pruned(outbox, position, dry_run=True)
    done = await pruned(outbox, position)

    assert done == would
    assert (done.deleted, done.unproven, done.unacknowledged) == (10, 8, 7)
    assert await count(outbox) == 15
    assert any("cdc recover" in line for line in done.lines(dry_run=False))


async def test_rows_after_a_missed_xid_range_are_kept_without_a_time_column(
    outbox: Source,
) -> None:
    """Any of them may be an updated row of the gap."""
    await outbox.execute(INSERT, "2 hours", 3)
    begins = await next_xid(outbox)
    await outbox.execute(INSERT, "2 hours", 4)
    given_up = await next_xid(outbox)
    await outbox.execute(INSERT, "2 hours", 5)
    other = Latest("sent_at", "2000-01-01")

    for latest in (None, other):
        gap = Gap(given_up, given_up + 1, latest)
        done = await pruned(outbox, await certain(outbox, gap), dry_run=True)
        assert (done.deleted, done.unproven) == (7, 5)
    gap = Gap(0, begins)
    done = await pruned(outbox, await certain(outbox, gap))
    assert (done.deleted, done.unproven) == (0, 12)


async def test_table_that_the_relay_has_not_tracked_is_not_pruned(
    outbox: Source,
) -> None:
    await outbox.execute(INSERT, "2 hours", 3)
    position = (await certain(outbox)).with_coverage(covered=())

    done = await pruned(outbox, position)

    assert (done.deleted, done.unproven, await count(outbox)) == (0, 3, 3)


async def test_times_outside_the_datetime_range_are_handled(outbox: Source) -> None:
    """Infinite times, and years that are too late or too early for Python."""
    await outbox.execute(INSERT, "2 hours", 3)
    for at in ("infinity", "12026-01-01", "-infinity", "0044-03-15 BC"):
        await outbox.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)"
            " VALUES ('o', %s, 't', %s::timestamptz)",
            at,
            at,
        )
    position = await certain(outbox)
    await outbox.execute(INSERT, "1 hour", 1)
    await outbox.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)"
        " VALUES ('o', 'not published', 't', '-infinity')"
    )

    would = await pruned(outbox, position, dry_run=True)
    done = await pruned(outbox, position)

    assert done == would
    assert done.deleted == 5
    oldest = "SELECT min(created_at) FROM outbox WHERE isfinite(created_at)"
    assert done.oldest == await outbox.value(oldest)
    left = await outbox.fetch("SELECT aggregateid FROM outbox ORDER BY created_at")
    assert [row["aggregateid"] for row in left] == [
        *("not published", "1", "12026-01-01", "infinity")
    ]


@pytest.mark.parametrize("is_indexed", [True, False])
async def test_names_containing_percent_placeholders_are_supported(
    plain: Source, *, is_indexed: bool
) -> None:
    name = TableName("100%s", "out%(box)s")
    await plain.execute('CREATE SCHEMA "100%s"')
    await plain.execute('ALTER TABLE outbox RENAME created_at TO "at%t"')
    await plain.execute(INSERT.replace("created_at", '"at%%t"'), "2 hours", 3)
    if is_indexed:
        await plain.execute('CREATE INDEX ON outbox ("at%t")')
    position = await certain(plain)
    await plain.execute('ALTER TABLE outbox RENAME TO "out%(box)s"')
    await plain.execute('ALTER TABLE "out%(box)s" SET SCHEMA "100%s"')

    done = await pruned(
        plain, position, Retention(keep_s=3600.0, age_column="at%t"), table=name
    )

    assert done.deleted == 3


async def test_savepoint_row_of_an_open_transaction_is_kept(
    outbox: Source,
) -> None:
    """A later transaction has already ended, and the savepoint has its own xid."""
    async with await connect(outbox.dsn) as held:
        async with held.transaction():
            await held.execute("SELECT pg_current_xact_id()")
            async with held.transaction():
                await held.execute(INSERT, ("2 hours", 3))
            await outbox.execute(INSERT, "2 hours", 4)
            position = await certain(outbox)
        done = await pruned(outbox, position)
        assert (done.deleted, await count(outbox)) == (0, 7)

    assert (await pruned(outbox, await certain(outbox))).deleted == 7


async def test_rows_of_a_prepared_transaction_stay_when_it_commits(
    outbox: Source,
) -> None:
    name = outbox.slot
    async with await connect(outbox.dsn) as preparing:
        await preparing.execute("BEGIN")
        await preparing.execute(INSERT, ("2 hours", 3))
        await preparing.execute(f"PREPARE TRANSACTION '{name}'".encode())
    try:
        await outbox.execute(INSERT, "2 hours", 4)
        position = await certain(outbox)
    finally:
        await outbox.execute(f"COMMIT PREPARED '{name}'")

    done = await pruned(outbox, position)

    assert (done.deleted, await count(outbox)) == (0, 7)


async def test_dry_run_counts_and_deletes_nothing(
    outbox: Source,
) -> None:
    await outbox.execute(INSERT, "2 hours", 30)
    position = await certain(outbox)
    await outbox.execute(INSERT, "3 hours", 2)

    would = await pruned(outbox, position, dry_run=True)

    assert (would.deleted, await count(outbox)) == (30, 32)
    assert would == await pruned(outbox, position)


async def test_prune_keeps_and_reports_row_with_null_age(outbox: Source) -> None:
    await outbox.execute("ALTER TABLE outbox ALTER created_at DROP NOT NULL")
    await outbox.execute(INSERT, "2 hours", 3)
    await outbox.execute("UPDATE outbox SET created_at = NULL WHERE aggregateid = '2'")

    done = await pruned(outbox, await certain(outbox))

    assert (done.deleted, await count(outbox)) == (2, 1)
    assert done.warnings == ["public.outbox: 1 row has no age; it stays"]


async def test_locked_rows_are_skipped_without_blocking(outbox: Source) -> None:
    await outbox.execute(INSERT, "2 hours", 300)
    position = await certain(outbox)
    async with await connect(outbox.dsn) as other, other.transaction():
        await other.execute(
            "SELECT FROM outbox WHERE aggregateid IN ('1', '150') FOR UPDATE"
        )
        done = await pruned(outbox, position, Retention(keep_s=3600.0, batch_rows=100))
        assert (done.deleted, await count(outbox)) == (298, 2)

    assert (await pruned(outbox, position)).deleted == 2


@pytest.mark.parametrize("column", ["timestamp", "date"])
async def test_age_column_may_be_a_date_or_a_timestamp_without_time_zone(
    outbox: Source, column: str
) -> None:
    """They are in the configured zone, whatever the role's own zone is."""
    await outbox.execute("ALTER ROLE CURRENT_USER SET timezone = 'Pacific/Auckland'")
    try:
        await outbox.execute(f"ALTER TABLE outbox ALTER created_at TYPE {column}")
        for age, key in (("49 hours", "old"), ("23 hours", "young")):
            await outbox.execute(
                "INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)"
                " VALUES ('o', %s, 't', now() AT TIME ZONE 'UTC' - %s::interval)",
                key,
                age,
            )
        done = await pruned(
            outbox,
            await certain(outbox),
            Retention(keep_s=24 * 3600.0, time_zone="UTC"),
        )
    finally:
        await outbox.execute("ALTER ROLE CURRENT_USER RESET timezone")

    assert done.deleted == 1
    assert await outbox.value("SELECT aggregateid FROM outbox") == "young"


async def test_age_column_is_configurable(plain: Source) -> None:
    await plain.execute('ALTER TABLE outbox RENAME created_at TO "Written at"')
    await plain.execute('CREATE INDEX ON outbox ("Written at")')
    await plain.execute(INSERT.replace("created_at", '"Written at"'), "2 hours", 3)

    done = await pruned(
        plain,
        await certain(plain),
        Retention(keep_s=3600.0, age_column="Written at"),
    )

    assert done.deleted == 3


async def test_missing_age_column_is_reported_with_remedies(plain: Source) -> None:
    await plain.execute("ALTER TABLE outbox DROP COLUMN created_at")
    with pytest.raises(RequirementMissing) as missing:
        await pruned(plain, await certain(plain))
    assert "CDC_RETENTION__AGE_COLUMN" in missing.value.hint
    assert "track_commit_timestamp" in missing.value.hint


async def test_missing_table_is_reported(plain: Source) -> None:
    await plain.execute("DROP TABLE outbox")
    with pytest.raises(RequirementMissing, match=r"public\.outbox does not exist"):
        await pruned(plain, await certain(plain))


@pytest.mark.parametrize("major", ["15", "18"])
async def test_commit_timestamps_replace_the_age_column(
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
    major: str,
) -> None:
    """The rows are two seconds apart, with the cutoff between them."""
    server = await asyncio.to_thread(
        private_postgres, major, settings={"track_commit_timestamp": "on"}
    )
    source = await source_of(major, "pgoutput", server=server)
    await source.execute("CREATE TABLE outbox (aggregateid text)")
    await source.execute("INSERT INTO outbox VALUES ('old'), ('old')")
    await source.execute("SELECT pg_sleep(2)")
    await source.execute("INSERT INTO outbox VALUES ('young')")
    position = await certain(source)
    age_s = await source.value(
        "SELECT extract(epoch FROM clock_timestamp()"
        " - pg_xact_commit_timestamp(xmin))::float8"
        " FROM outbox WHERE aggregateid = 'young'"
    )

    # The cutoff moves toward the young row until pruning starts, so it begins far away.
    done = await pruned(source, position, Retention(keep_s=age_s + 1.99))

    assert done.deleted == 2
    assert await source.value("SELECT aggregateid FROM outbox") == "young"
    assert done.oldest == await source.value(
        "SELECT pg_xact_commit_timestamp(xmin) FROM outbox"
    )


async def test_stored_xid_horizon_ahead_of_the_server_is_refused(
    plain: Source,
) -> None:
    await plain.execute(INSERT, "2 hours", 3)
    with pytest.raises(OperatorNeeded, match="another history"):
        await pruned(plain, await at_horizon(plain, 1 << 40))
    assert await count(plain) == 3


async def test_cancellation_leaves_whole_batches_deleted(outbox: Source) -> None:
    await outbox.execute(INSERT, "2 hours", 2_000)
    position = await certain(outbox)

    async def prune_slowly() -> None:
        async with await connect_pinned(Target(dsn=SecretStr(outbox.dsn))) as ours:
            retention = Retention(keep_s=3600.0, batch_rows=10)
            await prune(ours, TABLES, retention, position=position, held=HeldRows())

    async def has_begun() -> bool:
        return await count(outbox) < 2_000

    pruning = asyncio.create_task(prune_slowly())
    await eventually(has_begun, what="the first batch is gone")
    pruning.cancel()
    await asyncio.gather(pruning, return_exceptions=True)

    async def is_alone() -> bool:
        others = "SELECT count(*) FROM pg_stat_activity WHERE datname = %s"
        return int(await outbox.value(others, outbox.database)) == 1

    await eventually(is_alone, what="the server has seen that we left")
    left = await count(outbox)
    assert 0 < left < 2_000
    assert left % 10 == 0
    assert (await pruned(outbox, position, HOUR)).deleted == left


async def test_large_unindexed_table_gets_an_index_suggestion(
    plain: Source,
) -> None:
    await plain.execute(INSERT, "1 minute", 100_001)
    await plain.execute("ANALYZE outbox")
    position = await certain(plain)

    (warning,) = (await pruned(plain, position)).warnings
    statement = warning.partition("table: ")[2]
    assert statement.startswith("CREATE INDEX CONCURRENTLY")
    await plain.execute(statement)

    assert (await pruned(plain, position)).warnings == []
