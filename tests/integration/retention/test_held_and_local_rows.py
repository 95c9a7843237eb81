"""Pruning keeps the rows of parked events, and fresh rows in any time zone."""

from dataclasses import replace

import pytest

from cdc.errors import SettingsError
from cdc.parking.outcomes import HeldRows
from cdc.table.snapshot.bounds import Bounds, Since
from tests.integration.retention.pruning import (
    HOUR,
    INSERT,
    certain,
    count,
    next_xid,
    pruned,
)
from tests.integration.table.snapshot.snapshots import replayed
from tests.relays.in_process import relay_source

pytestmark = pytest.mark.postgres

TABLE = (
    "CREATE TABLE outbox (id text, aggregatetype text, aggregateid text, type text,"
    " payload jsonb, headers jsonb, created_at {})"
)
LAYOUTS = {
    "plain": "",
    "indexed": "; CREATE INDEX ON outbox (created_at)",
    "partitioned": " PARTITION BY RANGE (created_at); CREATE TABLE old PARTITION OF"
    " outbox FOR VALUES FROM (MINVALUE) TO (now() - interval '2 h')",
}


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_rows_of_parked_or_skipped_events_are_not_pruned(source_of, layout):
    source = await source_of("18")
    for statement in (TABLE.format("timestamptz") + LAYOUTS[layout]).split(";"):
        await source.execute(statement)
    insert = "INSERT INTO outbox (id, created_at) VALUES (%s, '2020-01-01')"
    for event_id in ("published", "'%s{},\\", None):
        await source.execute(insert, event_id)
    held = HeldRows(("'%s{},\\", ""), await next_xid(source))
    await source.execute(insert, "one of too many")

    for dry_run in (True, False):
        done = await pruned(source, await certain(source), held=held, dry_run=dry_run)
        assert (done.deleted, done.parked, done.unacknowledged) == (1, 3, 0)
    assert await count(source) == 3


@pytest.mark.parametrize("zone", ["America/Los_Angeles", "Asia/Tokyo"])
async def test_local_times_are_not_read_as_utc(source_of, zone):
    source = await source_of("18")
    await source.execute(TABLE.format("timestamp"))
    await source.execute(f"ALTER DATABASE {source.database} SET timezone = '{zone}'")
    await source.execute(f"SET timezone = '{zone}'")
    since = Since(await source.value("SELECT now()"))
    await source.execute(INSERT, "0", 1)
    bounds = Bounds(since=since, until=Since(await source.value("SELECT now()")))
    assert len(await replayed(relay_source(source), bounds)) == 1
    await source.execute(INSERT, "4 hours", 1)

    unsure = await pruned(source, await certain(source))
    assert unsure.deleted == 0
    assert unsure.warnings[0].endswith(f"CDC_RETENTION__TIME_ZONE={zone}")
    with pytest.raises(SettingsError, match="not the name of a time zone"):
        await pruned(source, await certain(source), replace(HOUR, time_zone="+02"))
    told = await pruned(
        source, await certain(source), replace(HOUR, time_zone=zone), dry_run=True
    )
    assert (told.deleted, told.warnings) == (1, [])

    for default in (f"now() AT TIME ZONE '{zone}'", f"timezone('{zone}', now())"):
        await source.execute(
            f"ALTER TABLE outbox ALTER created_at SET DEFAULT {default}"
        )
        assert await pruned(source, await certain(source), dry_run=True) == told
