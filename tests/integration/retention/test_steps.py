"""Pruning reads a large table in steps, under a short timeout."""

import pytest

from cdc.retention import Retention
from tests.integration.retention.pruning import INSERT, certain, count, pruned
from tests.servers.postgres import OUTBOX

pytestmark = pytest.mark.postgres

RECORD_LIMITS = """
CREATE TABLE limits (name text, ms int);
CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO public.limits SELECT name, setting::int FROM pg_catalog.pg_settings
     WHERE name IN ('statement_timeout', 'idle_in_transaction_session_timeout');
    RETURN NULL;
END $$;
CREATE TRIGGER record AFTER DELETE ON outbox EXECUTE FUNCTION record();
"""


@pytest.fixture
async def source(source_of):
    source = await source_of("18", "pgoutput")
    await source.execute(OUTBOX)
    return source


async def test_server_limits_each_batch_to_a_few_seconds(source):
    await source.execute(RECORD_LIMITS)
    await source.execute(INSERT, "2 hours", 1)

    await pruned(source, await certain(source))

    limits = await source.fetch("SELECT DISTINCT name, ms FROM limits")
    assert [0 < row["ms"] <= 5000 for row in limits] == [True, True]


async def test_dry_run_counts_each_row_of_a_large_table_once(source):
    # About eight rows fill a block, so the table takes two steps.
    await source.execute("ALTER TABLE outbox SET (fillfactor = 10)")
    await source.execute(INSERT, "2 hours", 15_000)
    position = await certain(source)
    await source.execute(INSERT, "2 hours", 15_000)
    assert await source.value("SELECT pg_relation_size('outbox')") > 16 << 20

    done = await pruned(source, position, dry_run=True)

    assert done.deleted + done.unacknowledged == await count(source) == 30_000
    assert done.unacknowledged >= 15_000


RECORD_BATCHES = """
CREATE TABLE batches (deleted int);
CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO public.batches SELECT count(*) FROM gone;
    RETURN NULL;
END $$;
CREATE TRIGGER record AFTER DELETE ON outbox REFERENCING OLD TABLE AS gone
    EXECUTE FUNCTION record();
"""


@pytest.mark.parametrize("index", ["CREATE INDEX ON outbox (created_at)", ""])
@pytest.mark.parametrize("limit", [150, 20_000])
async def test_batches_grow_up_to_their_limit_and_miss_no_row(source, index, limit):
    await source.execute("ALTER TABLE outbox SET (fillfactor = 10);" + index)
    await source.execute(RECORD_BATCHES)
    for age in "2 hours", "1 minute", "2 hours":
        await source.execute(INSERT, age, 1500)
    position = await certain(source)
    await source.execute(INSERT, "2 hours", 700)

    done = await pruned(source, position, Retention(keep_s=3600, batch_rows=limit))

    assert (done.deleted, done.unacknowledged) == (3000, 700)
    assert await count(source) == 2200
    assert 100 < await source.value("SELECT max(deleted) FROM batches") <= limit
