"""A recovery of a dump that is interrupted and repeated publishes no history."""

import asyncio
from dataclasses import replace

import pytest

from tests.integration.recovery.test_recover import POLLING, delivered, moved, recover
from tests.relays import warm
from tests.relays.harness import OPERATOR
from tests.relays.to_file import FileRelay
from tests.servers.postgres_copies import dump, restore
from tests.waiting import eventually

__all__ = ["moved"]

pytestmark = pytest.mark.postgres

GAVE_UP, REJECTED = 3, 5
SERIAL_IDS = """
CREATE TABLE outbox (
    id bigserial PRIMARY KEY, aggregatetype text NOT NULL, aggregateid text,
    type text NOT NULL, payload jsonb, headers jsonb,
    created_at timestamptz NOT NULL DEFAULT now())
"""
NEWEST = "SELECT id::text FROM outbox ORDER BY seq DESC LIMIT 1"
ROWS = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
SELECT 'order', n, 'Placed', to_jsonb(repeat('x', 1000)) FROM generate_series(1, {}) n
"""
INVALID = """
INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('not a topic', '1', 't')
"""


async def test_recovery_that_gave_up_behind_a_transaction(
    private_postgres, source_of, tmp_path
):
    old, new = private_postgres("15"), private_postgres("15")
    source, target = [await source_of("15", server=one) for one in (old, new)]
    original = FileRelay(source=source, path=tmp_path / "events")
    await original.succeeds("init", "--upgrade", "--yes")
    await delivered(original)
    missed = [await source.insert_event()]
    script = await asyncio.to_thread(dump, old, source.dsn)
    await asyncio.to_thread(restore, new, target.dsn, script)
    relay = replace(original, source=target)
    async with await relay.source.open() as job, job.transaction():
        await job.execute("SELECT pg_current_xact_id()")
        await relay.output("recover", "--yes", "--wait", "1s", code=GAVE_UP)

    # On the old server, a relay would repeat the events that the copy recovers.
    await original.refuses()
    assert (await recover(relay, "--yes"))["events"] == 1

    missed += await relay.run_once(1)
    assert relay.ids() == missed


@pytest.mark.slow
async def test_repetition_recognizes_the_short_ids_of_the_first_attempt(moved):
    relay = await moved("copy", before=[SERIAL_IDS], unpublished=[ROWS.format(5000)])
    async with await relay.source.open() as job:
        async with job.transaction():  # the plan cannot see this row
            await job.execute(INVALID)
            first = await warm.start("cdc.cli", ["recover", "--yes"], relay.settings())
            await eventually(relay.source.slot_row, 60, what="the slot is begun")
        await first.communicate()
    assert first.returncode == REJECTED
    assert relay.ids()
    await relay.source.execute("DELETE FROM outbox WHERE aggregatetype <> 'order'")

    await recover(relay, "--yes")

    assert list(map(int, relay.ids())) == list(range(4, 5004))


@pytest.mark.slow
async def test_polling_is_refused_if_the_new_position_was_not_stored(moved):
    relay = await moved("copy", POLLING, unpublished=[ROWS.format(1)])
    missed = [await relay.source.value(NEWEST)]
    old_position = relay.sidecar.read_bytes()
    await relay.succeeds("adopt")
    relay.sidecar.write_bytes(old_position)

    printed = await relay.output("recover", "--yes", code=OPERATOR)

    assert relay.ids() == []
    await relay.follow(printed)
    missed += await relay.run_once(1)
    assert relay.ids() == missed


@pytest.mark.slow
async def test_polling_continues_once_the_new_position_is_stored(moved):
    relay = await moved("copy", POLLING, unpublished=[ROWS.format(1)])
    missed = [await relay.source.value(NEWEST)]
    await relay.succeeds("adopt")

    await recover(relay, "--yes")

    missed += await relay.run_once(1)
    assert relay.ids() == missed
