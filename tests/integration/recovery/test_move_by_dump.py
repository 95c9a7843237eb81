"""Recent rows in a dump do not make ``cdc recover`` repeat the older ones."""

import asyncio
from dataclasses import replace

import pytest

from tests.integration.recovery.test_recover import (
    POLLING,
    delivered,
    kept_rows,
    recover,
)
from tests.relays.to_file import FileRelay
from tests.servers.postgres import OUTBOX
from tests.servers.postgres_copies import dump, restore

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize(
    ("settings", "rows_before_init"),
    [
        ({}, 0),
        pytest.param({}, 1, marks=pytest.mark.slow),
        pytest.param(POLLING, 0, marks=pytest.mark.slow),
    ],
    ids=["slot", "unproven_row", "polling"],
)
async def test_only_the_unpublished_rows_of_a_dump_are_published(
    private_postgres, source_of, tmp_path, settings, rows_before_init
):
    old, new = private_postgres("15"), private_postgres("15")
    source = await source_of("15", server=old)
    relay = FileRelay(source=source, path=tmp_path / "events", overrides=settings)
    await source.execute(OUTBOX)
    for _ in range(rows_before_init):
        await source.insert_event()
    await relay.succeeds("init", "--upgrade", "--yes")
    await relay.succeeds("init", "--yes")
    await delivered(relay)
    missed = [await source.insert_event()]
    target = await source_of("15", server=new)
    script = await asyncio.to_thread(dump, old, source.dsn)
    await asyncio.to_thread(restore, new, target.dsn, script)
    relay = replace(relay, source=target)
    missed.append(await target.insert_event())

    assert (await recover(relay, "--yes"))["events"] == len(missed)

    missed += await relay.run_once(1)
    assert sorted(relay.ids()) == sorted(missed)
    assert await kept_rows(relay) == rows_before_init
