"""An incremental audit checks the rows whose xids a restored volume assigns again."""

import asyncio

import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.audit.stage import (
    FINDINGS,
    ask,
    counted,
    deliver,
    insert,
    listed,
    rewrite,
)
from tests.integration.sources.slot.test_agreement_history import (
    FOREIGN_WAL,
    USE_XIDS,
    copied,
    put_back,
)
from tests.relays.to_file import FileRelay
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

NEWEST_XID = "SELECT max(xmin::text::int8) FROM outbox"

# 0x81 has no equivalent in UTF-8. The second row is the newer one, and is filtered out.
AWKWARD_OUTBOX = (
    """CREATE TABLE outbox (
        id uuid DEFAULT gen_random_uuid(), aggregatetype text DEFAULT 'order',
        aggregateid text DEFAULT 'k', type text, payload text,
        created_at timestamptz DEFAULT '2020-01-01')""",
    r"INSERT INTO outbox (type, payload) VALUES ('T', convert_from('\x81', 'WIN1252'))",
    "INSERT INTO outbox (type) VALUES ('private')",
    """CREATE PUBLICATION walferry FOR TABLE outbox WHERE (type <> 'private')
        WITH (publish = 'insert', publish_via_partition_root = true)""",
    "CREATE ROLE auditor LOGIN REPLICATION",
    """GRANT SELECT (id, aggregatetype, aggregateid, type, payload, created_at, xmin,
        tableoid) ON outbox TO auditor""",
)


def only(source):
    return pytest.mark.parametrize("shop", [source], indirect=True)


@pytest.fixture(params=["slot", "polling"])
async def shop(request, private_postgres, source_of, tmp_path):
    """A relay that has published three events from a server that can be copied."""
    source = await source_of("18", "pgoutput", server=private_postgres("18"))
    settings = {"CDC_SOURCE": request.param, "CDC_STATUS_INTERVAL_S": "0.2"}
    shop = FileRelay(source=source, path=tmp_path / "events", overrides=settings)
    await shop.succeeds("init", "--yes")
    await publish(shop, 3)
    return shop


async def publish(shop, count):
    """Insert events, and run the relay until its horizon has passed every row."""
    async with shop.process() as relay:
        await relay.streaming()
        ids = await insert(shop.source, count)
        xid = await shop.source.value(NEWEST_XID)

        async def is_passed():
            await shop.source.fetch("SELECT pg_logical_emit_message(true, 'tick', '')")
            return (shop.position().coverage.horizon or 0) > xid

        await eventually(is_passed)
        assert await relay.stop() == 0
    return ids


async def audit(shop, *arguments, **options):
    state = str(shop.path.with_name("state"))
    return await ask(shop, "audit", "--state", state, *arguments, **options)


async def audit_later_xids(shop, *, events):
    """Save an audit state with a far higher horizon, and stop the server."""
    await shop.source.execute(USE_XIDS)
    await publish(shop, events)
    assert counted(await audit(shop)) == {"verified": 3 + events}
    await shop.source.disconnect()
    shop.source.server.stop()


async def assert_finds_a_loss(shop):
    (lost,) = await publish(shop, 1)
    # The server's xids overtake the saved horizon.
    for _ in range(2):
        await shop.source.execute(USE_XIDS)
    await publish(shop, 1)
    rewrite(shop, [event for event in shop.events() if event["id"] != lost])

    report = await audit(shop, code=FINDINGS)

    assert listed(report["findings"]) == {("missing", lost)}
    return report


@only("slot")
async def test_audit_stays_incremental_after_a_restore_that_lost_no_event(shop):
    copy = await copied(shop)
    await audit_later_xids(shop, events=0)

    async with put_back(copy, shop) as there:
        await there.source.fetch(FOREIGN_WAL.replace("false", "true"))
        report = await assert_finds_a_loss(there)

    assert report["rows"] == 2


@pytest.mark.slow
@only("polling")
async def test_restore_that_an_operator_has_adopted_is_audited_in_full(shop):
    copy = await copied(shop)
    await audit_later_xids(shop, events=1)

    async with put_back(copy, shop) as there:
        await there.succeeds("adopt", "--yes")
        report = await assert_finds_a_loss(there)

    assert report["rows"] == 5


@pytest.mark.slow
async def test_restore_that_includes_the_relays_position_is_audited_in_full(shop):
    copy = await copied(shop)
    files = {path: path.read_bytes() for path in (shop.path, shop.sidecar)}
    await audit_later_xids(shop, events=1)
    for path, content in files.items():
        path.write_bytes(content)

    async with put_back(copy, shop) as there:
        report = await assert_finds_a_loss(there)

    assert report["rows"] == 5


@pytest.mark.slow
async def test_server_restart_does_not_make_the_audit_report_an_accepted_loss_again(
    shop,
):
    (later,) = await publish(shop, 1)
    rewrite(shop, shop.events()[1:])
    await audit(shop, code=FINDINGS)
    await audit(shop, "--since", later)
    await shop.source.disconnect()
    await asyncio.to_thread(shop.source.server.restart)
    await publish(shop, 2)

    assert counted(await audit(shop)) == {"verified": 2}


async def test_audit_stays_incremental_after_a_restart_with_minimal_privileges(
    private_postgres, source_of, tmp_path
):
    """The outbox also has a row filter and a value with no UTF-8 equivalent."""
    source = await source_of("18", "pgoutput", server=private_postgres("18"))
    await source.execute(
        "CREATE DATABASE legacy ENCODING 'WIN1252' LOCALE 'C' TEMPLATE template0"
    )
    await source.disconnect()
    source.database, source.dsn = "legacy", source.server.dsn("legacy")
    for statement in AWKWARD_OUTBOX:
        await source.execute(statement)
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.succeeds("init", "--yes")
    await deliver(shop)
    auditor = {"CDC_POSTGRES__DSN": make_conninfo(source.dsn, user="auditor")}
    await audit(shop, "--since", "2024-01-01", **auditor)
    await source.execute("DELETE FROM outbox WHERE type = 'private'")
    await source.disconnect()
    await asyncio.to_thread(source.server.restart)

    assert (await audit(shop, **auditor))["rows"] == 0
