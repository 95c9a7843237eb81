"""A crash erases the evidence of an ATTACH and of an UPDATE, but loses no rows."""

import asyncio

import pytest

from tests.integration.retention.attaching import (
    PARTITIONED,
    ROWS,
    assert_kept_until_replayed,
    attach,
    create_load_and_attach,
    load,
    prune,
)
from tests.relays.to_file import FileRelay
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

CREATE_PARTITION = """
CREATE TABLE y1999 PARTITION OF outbox FOR VALUES FROM ('1999-01-01') TO ('2000-01-01')
"""
ATTACH_AHEAD = """
ALTER TABLE outbox DETACH PARTITION recent;
CREATE TABLE ahead (LIKE outbox INCLUDING DEFAULTS);
ALTER TABLE outbox ATTACH PARTITION ahead FOR VALUES FROM ('2020-01-01') TO (MAXVALUE)
"""
INSERT_INTO_BOTH = """
INSERT INTO outbox (aggregatetype, aggregateid, type, created_at)
VALUES ('order', 'old', 'created', '1999-06-01'), ('order', 'new', 'created', now())
"""


@pytest.fixture
def server(private_postgres):
    return private_postgres("18")


@pytest.fixture
async def relay(server, source_of, tmp_path):
    source = await source_of("18", server=server)
    await source.execute(PARTITIONED)
    relay = FileRelay(source=source, path=tmp_path / "events.jsonl")
    await relay.succeeds("init")
    await relay.run_once(1)
    return relay


async def crash(server, source):
    await source.disconnect()
    await asyncio.to_thread(server.stop, "immediate")
    await asyncio.to_thread(server.start)


@pytest.mark.slow
async def test_rows_of_a_partition_that_the_relay_has_not_seen_are_kept(relay, server):
    # This takes the full-page images of the catalog, which would keep the command ids.
    await relay.source.execute("CREATE TABLE other (LIKE outbox INCLUDING DEFAULTS)")
    row = await create_load_and_attach(relay.source, 2000)
    await crash(server, relay.source)

    await assert_kept_until_replayed(relay, row)


@pytest.mark.slow
async def test_updated_rows_of_an_attached_partition_are_kept(relay, server):
    row = await load(await relay.source.open(), 2000)
    await relay.source.execute(attach(2000))
    await relay.run_once(1)
    await relay.source.execute("UPDATE y2000 SET type = type")
    await crash(server, relay.source)

    await assert_kept_until_replayed(relay, row)


async def test_partitions_that_the_relay_saw_empty_are_still_pruned(relay, server):
    source = relay.source
    await source.execute(CREATE_PARTITION)
    await source.execute(ATTACH_AHEAD)
    await relay.run_once(0)
    await source.execute(INSERT_INTO_BOTH)
    await crash(server, source)
    rows = set(await source.value(ROWS))

    async def are_pruned():
        await relay.run_once(1)
        assert not (await prune(relay))["unproven"]
        return not rows & set(await source.value(ROWS))

    await eventually(are_pruned)
    assert len(rows) == 2
    assert rows <= set(relay.ids())
