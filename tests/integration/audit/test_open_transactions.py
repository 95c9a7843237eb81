"""An open transaction makes only its own rows pending."""

import json

import psycopg
import pytest

from tests.integration.audit.stage import insert, listed
from tests.relays.to_file import FileRelay
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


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
            await relay.shows("walferry_events_published_total", 1)
            shop.path.write_bytes(b"")
            await eventually(is_reported, what="the audit reports the loss")
            await relay.stop()

    report = await audit()
    assert report["counts"]["pending"] >= 1
    assert listed(report["findings"]) <= {("missing", lost)}
