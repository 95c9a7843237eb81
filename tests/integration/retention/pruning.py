"""Helpers that insert rows and prune them."""

from pydantic import SecretStr

from cdc.outbox import TableName
from cdc.parking.outcomes import HeldRows
from cdc.position import Coverage, Covered, Gap, Identity, Latest, Position
from cdc.retention import Retention, TablePruned, prune
from walferry_base.lsn import ZERO
from walferry_base.postgres import Target, connect
lazy from tests.servers.postgres import Source

STARTED = "SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::int8"
TABLES = (TableName("public", "outbox"),)
HOUR = Retention(keep_s=3600.0)
INSERT = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)"
    " SELECT 'order', n::text, 't', now() - %s::interval FROM generate_series(1, %s) n"
)


async def at_horizon(source: Source, horizon: int, *gaps: Gap) -> Position:
    """Return a position that has published all rows below the horizon.

    Rows in the given gaps are excepted. It covers the outbox from its first
    transaction.
    """
    oid = await source.value("SELECT to_regclass('public.outbox')::oid::int8")
    return Position(
        name="shop",
        term=1,
        epoch=0,
        end_lsn=ZERO,
        identity=Identity(
            system_id="1",
            timeline=1,
            database=source.database,
            slot=source.slot,
            plugin=source.plugin,
            server_started_us=await source.value(STARTED),
        ),
        coverage=Coverage(horizon=horizon, covered=(Covered(oid or 0, horizon, gaps),)),
    )


async def pruned(
    source: Source,
    position: Position,
    retention: Retention = HOUR,
    *,
    dry_run: bool = False,
    held: HeldRows | None = None,
    dsn: str | None = None,
    table: TableName = TABLES[0],
) -> TablePruned:
    """Prune the outbox once."""
    target = Target(dsn=SecretStr(dsn or source.dsn))
    async with await connect(target) as connection:
        (done,) = await prune(
            connection,
            [table],
            retention,
            position=position,
            held=held or HeldRows(),
            dry_run=dry_run,
        )
    return done


async def certain(source: Source, *gaps: Gap) -> Position:
    """Return a position that has acknowledged everything committed so far."""
    query = "SELECT pg_snapshot_xmin(pg_current_snapshot())::text"
    return await at_horizon(source, int(await source.value(query)), *gaps)


async def next_xid(source: Source) -> int:
    """Return an unused transaction id."""
    query = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text"
    return int(await source.value(query))


async def gap_until_now(source: Source, first: int) -> Gap:
    """Return a gap from the given transaction until now."""
    latest = await source.value("SELECT max(created_at)::text FROM outbox")
    return Gap(first, await next_xid(source), Latest("created_at", latest))


async def count(source: Source, table: str = "outbox") -> int:
    return int(await source.value(f"SELECT count(*) FROM {table}"))
