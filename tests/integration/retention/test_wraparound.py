"""Permanent partitions do not look newly attached after 2^32 transactions."""

import asyncio

from cdc.position import with_attachments
from cdc.table.catalog.partition_trees import read_partition_trees
from tests.integration.retention.pruning import INSERT, certain, next_xid, pruned
from tests.integration.table.snapshot.test_epoch_wrap import set_next_transaction
from tests.relays.in_process import relay_source
from walferry_base.postgres import connect

OUTBOX = """
CREATE TABLE outbox (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text, aggregateid text,
    type text, created_at timestamptz NOT NULL) PARTITION BY HASH (id);
CREATE TABLE outbox_0 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE outbox_1 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 1)"""
TRANSACTIONS = """
DO $$ BEGIN FOR n IN 1..2000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$"""


async def test_published_rows_are_pruned(private_postgres, source_of):
    server = private_postgres("18")
    source = await source_of("18", "pgoutput", server=server)
    await source.execute(OUTBOX)
    await source.execute("VACUUM (FREEZE)")
    await source.disconnect()
    await asyncio.to_thread(set_next_transaction, server)

    async def checked(position):
        async with await connect(relay_source(source).target) as connection:
            trees = await read_partition_trees(connection, position.coverage.by_table)
        return with_attachments(position, trees)

    position = await checked(await certain(source))
    await source.execute(INSERT, "2 hours", 20)
    await source.execute(TRANSACTIONS)
    position = (await checked(position)).with_coverage(horizon=await next_xid(source))

    assert (await pruned(source, position)).deleted == 20
