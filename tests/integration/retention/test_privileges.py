"""A missing privilege is reported with the statement that grants it."""

import re
import uuid
from contextlib import asynccontextmanager
lazy from collections.abc import AsyncIterator

import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.retention.pruning import INSERT, certain, count, pruned
from tests.servers.postgres import Source, connect
from walferry_base.errors import PermissionDenied


@asynccontextmanager
async def role(source: Source) -> AsyncIterator[str]:
    """Create a role that may only log in."""
    name = f"pruner {uuid.uuid4().hex[:8]}"
    await source.execute(f'CREATE ROLE "{name}" LOGIN')
    yield name
    await source.execute(f'DROP OWNED BY "{name}"')
    await source.execute(f'DROP ROLE "{name}"')


async def test_each_missing_privilege_is_reported_with_its_grant(
    plain: Source,
) -> None:
    await plain.execute("REVOKE USAGE ON SCHEMA public FROM public")
    await plain.execute("ALTER TABLE outbox ENABLE ROW LEVEL SECURITY")
    await plain.execute(INSERT, "2 hours", 2)
    position = await certain(plain)

    async with role(plain) as pruner:
        dsn = make_conninfo(plain.dsn, user=pruner)
        for words, statement in (
            ("may not use schema public", "GRANT USAGE ON SCHEMA"),
            ("may not delete rows of public.outbox", "GRANT SELECT, DELETE ON"),
            ("row-level security on public.outbox", "ALTER ROLE"),
        ):
            with pytest.raises(PermissionDenied, match=re.escape(words)) as told:
                await pruned(plain, position, dsn=dsn)
            assert pruner in str(told.value)
            assert told.value.hint.startswith(statement)
            await plain.execute(told.value.hint)

        assert (await pruned(plain, position, dsn=dsn)).deleted == 2


async def test_role_that_cannot_lock_keeps_locked_rows_and_warns(
    outbox: Source,
) -> None:
    await outbox.execute(INSERT, "2 hours", 3)
    position = await certain(outbox)
    async with role(outbox) as pruner:
        await outbox.execute(f'GRANT SELECT, DELETE ON outbox TO "{pruner}"')
        dsn = make_conninfo(outbox.dsn, user=pruner)
        async with await connect(outbox.dsn) as other, other.transaction():
            await other.execute("SELECT FROM outbox LIMIT 1 FOR UPDATE")
            done = await pruned(outbox, position, dsn=dsn)
            assert (done.deleted, await count(outbox)) == (0, 3)
            grant = re.search("GRANT .*(?= lets it skip)", done.warnings[0])
            assert grant is not None
            await outbox.execute(grant[0])

            assert (await pruned(outbox, position, dsn=dsn)).deleted == 2


@pytest.mark.parametrize("is_indexed", [False, True])
async def test_grant_on_the_root_covers_every_partition(
    partitioned: Source, *, is_indexed: bool
) -> None:
    """Rows of different partitions share a ctid, and only the published ones go."""
    if is_indexed:
        await partitioned.execute("CREATE INDEX ON outbox (created_at)")
    position = await certain(partitioned)
    await partitioned.execute(INSERT, "2 hours", 3)
    async with role(partitioned) as pruner:
        dsn = make_conninfo(partitioned.dsn, user=pruner)
        with pytest.raises(PermissionDenied) as told:
            await pruned(partitioned, position, dsn=dsn)
        await partitioned.execute(told.value.hint)

        would = await pruned(partitioned, position, dsn=dsn, dry_run=True)
        done = await pruned(partitioned, position, dsn=dsn)

    assert (would.unacknowledged, done.unacknowledged) == (3, 3)
    assert (done.deleted, await count(partitioned)) == (20, 3)


async def test_empty_partition_needs_no_grant(partitioned: Source) -> None:
    position = await certain(partitioned)
    async with role(partitioned) as pruner:
        await partitioned.execute(f'GRANT SELECT, DELETE ON outbox_old TO "{pruner}"')
        dsn = make_conninfo(partitioned.dsn, user=pruner)

        assert (await pruned(partitioned, position, dsn=dsn)).deleted == 20
