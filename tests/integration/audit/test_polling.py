"""The diagnostics work without a slot, through a transaction pooler."""

import pytest

from tests.integration.audit.stage import (
    FINDINGS,
    UNHEALTHY,
    ask,
    insert,
    listed,
    rewrite,
    run_as_printed,
    status_when,
)
from tests.relays.to_file import FileRelay
from tests.servers.pgbouncer import pgbouncer

pytestmark = pytest.mark.postgres


async def test_status_audit_and_trace_work_through_pgbouncer(source_of, tmp_path):
    shop = FileRelay(source=await source_of("15"), path=tmp_path / "events")
    async with pgbouncer(shop.source.dsn) as dsn:
        polling = {"CDC_SOURCE": "polling", "CDC_POSTGRES__DSN": dsn}
        await run_as_printed(shop, "cdc init --yes", **polling)
        async with shop.process(**polling) as leader:
            await leader.streaming()
            ids = await insert(shop.source, 3)
            await shop.has(*ids)
            async with shop.process(**polling) as standby:
                status = await status_when(
                    shop, lambda s: s["leader"] and s["standbys"], **polling
                )
            assert await leader.stop() == 0
        events = shop.events()
        rewrite(shop, [events[1] | {"value": "{}"}, events[2]])

        report = await ask(shop, "audit", code=FINDINGS, **polling)
        trace = await ask(shop, "trace", ids[2], **polling)
        stopped = await ask(shop, "status", code=UNHEALTHY, **polling)

    assert (status["leader"]["pid"], status["standbys"][0]["pid"]) == (
        leader.pid,
        standby.pid,
    )
    assert listed(report["findings"]) == {("missing", ids[0]), ("different", ids[1])}
    assert trace["events"][0]["records"][0]["offset"] == 2
    assert (stopped["state"], stopped["last_stop"]["kind"]) == ("stopped", "requested")


@pytest.mark.slow
async def test_unproven_row_with_a_copied_txid_does_not_hide_a_later_lost_event(
    source_of, tmp_path
):
    shop = FileRelay(source=await source_of("15"), path=tmp_path / "events")
    await run_as_printed(shop, "cdc init --yes", CDC_SOURCE="polling")
    await shop.source.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, txid)"
        " VALUES ('order', 'copy', 'Copied', '3')"
    )
    ids = await insert(shop.source, 3)
    await run_as_printed(shop, "cdc switch slot --yes")
    await shop.run_once(1)
    rewrite(shop, shop.events()[1:])

    report = await ask(shop, "audit", code=FINDINGS)

    assert listed(report["findings"]) == {("missing", ids[0])}
    assert report["counts"]["unproven"] == 1
