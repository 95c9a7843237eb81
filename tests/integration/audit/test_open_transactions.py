"""An open transaction makes only its own rows pending."""

import json

import psycopg
import pytest
from pydantic import SecretStr

from cdc.table.catalog.server_state import sample
from tests.integration.audit.stage import insert, listed
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
from walferry_base.postgres import Target, connect

pytestmark = pytest.mark.postgres

XID = "SELECT pg_current_xact_id()::text"


@pytest.mark.parametrize("source_kind", ["slot", "polling"])
async def test_loss_is_found_while_an_older_transaction_is_open(
    source_of, tmp_path, source_kind
):
    shop = FileRelay(source=await source_of("18", "pgoutput"), path=tmp_path / "events")
    settings = {"CDC_SOURCE": source_kind}
    assert (await shop.cdc("init", "--yes", **settings))[0] == 0

    async def audit():
        _, out, _ = await shop.cdc("audit", "--json", **settings)
        return json.loads(out)

    async def is_reported():
        # A further event stores a newer sample, in case other tests disturbed the last.
        await insert(shop.source, 1)
        running = shop.position().coverage.running
        if source_kind == "slot" and not (running and running.savepoints.below > xid):
            return False
        return ("missing", lost) in listed((await audit())["findings"])

    with psycopg.connect(shop.source.dsn) as older:
        async with shop.process(**settings) as relay:
            await relay.streaming()
            older.execute("SELECT pg_current_xact_id()")
            with older.transaction():  # a subtransaction, which snapshots do not list
                older.execute(
                    "INSERT INTO outbox (aggregatetype, aggregateid, type)"
                    " VALUES ('order', 'late', 'T')"
                )
            (lost,) = await insert(shop.source, 1)
            xid = int(await shop.source.value(XID))
            await relay.shows("walferry_events_published_total", 1)
            shop.path.write_bytes(b"")
            await eventually(is_reported, what="the audit reports the loss")
            await relay.stop()

    # The older transaction has committed, which must not hide the loss again.
    report = await audit()
    assert report["counts"]["pending"] >= 1
    assert listed(report["findings"]) == {("missing", lost)}


async def test_snapshot_sample_lists_the_subtransactions_of_an_open_transaction(
    source_of,
):
    """The list is complete below the xid limit that is stored with it."""
    source = await source_of("15", "pgoutput")
    await source.execute("CREATE TABLE notes ()")
    note = "INSERT INTO notes DEFAULT VALUES RETURNING xmin::text::int8"
    own, committed, taken = set(), set(), None

    with psycopg.connect(source.dsn) as older:
        older.execute(XID)
        async with await connect(Target(dsn=SecretStr(source.dsn))) as connection:
            for _ in range(5):
                for _ in range(10):
                    with older.transaction():
                        own.add(older.execute(note).fetchone()[0])
                committed.add(await source.value(note))

                taken = await sample(connection, taken)

                below, xids = taken.savepoints
                assert {xid for xid in own if xid < below} <= set(xids)
                assert committed.isdisjoint(xids)
    assert 0 < len(xids) < len(own)
