"""An incremental audit reads only the new rows, and checks each of them."""

import json

import psycopg
import pytest

from tests.integration.audit.stage import (
    FINDINGS,
    ask,
    deliver,
    insert,
    listed,
    rewrite,
)
from tests.relays.to_file import FileRelay
from tests.servers.postgres import OUTBOX
from tests.versions import with_oldest_and_newest
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

OLD_ROWS = 10_000
INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('order', '1', 'Placed')
RETURNING id::text
"""
PARTITIONED = f"""
{OUTBOX.replace(" PRIMARY KEY", "")} PARTITION BY HASH (id);
CREATE TABLE outbox_0 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE outbox_1 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 1)
"""
WITHOUT_TXID = "ALTER TABLE outbox DROP txid, DROP seq"
NULL_TXID = "ALTER TABLE outbox ALTER txid DROP NOT NULL, ALTER txid DROP DEFAULT"
FOREIGN_TXID = "ALTER TABLE outbox ALTER txid SET DEFAULT '999999999999'"
OWN_TXID = "ALTER TABLE outbox ALTER txid SET DEFAULT pg_current_xact_id()"
NO_INDEX = """
DO $$ BEGIN EXECUTE (
    SELECT 'DROP INDEX ' || indexname FROM pg_indexes
     WHERE tablename = 'outbox' AND indexdef ~ 'txid'
); END $$
"""


class Audited(FileRelay):
    @property
    def state(self):
        return self.path.with_name("state")

    async def audit(self, code=0):
        return await ask(self, "audit", "--state", str(self.state), code=code)

    async def finds_loss_of(self, *lost):
        await deliver(self)
        rewrite(self, [event for event in self.events() if event["id"] not in lost])
        report = await self.audit(FINDINGS)
        assert listed(report["findings"]) == {("missing", one) for one in lost}

    async def rows_read(self):
        """Return the outbox rows read so far, once all other sessions have reported."""
        source = self.source
        await source.disconnect()
        is_alone = """
            SELECT count(*) = 1 FROM pg_stat_activity
             WHERE datname = current_database() AND backend_type = 'client backend'"""
        await eventually(lambda: source.value(is_alone))
        return await source.value(
            "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0))"
            " FROM pg_stat_user_tables WHERE relname ~ '^outbox'"
        )


@pytest.fixture
def shop_of(source_of, tmp_path):
    async def make(version="18", table=OUTBOX, **settings):
        source = await source_of(version)
        await source.execute(table)
        shop = Audited(source=source, path=tmp_path / "events", overrides=settings)
        await shop.succeeds("init", "--upgrade", "--yes")
        return shop

    return make


async def assert_reads_only_new_rows(shop):
    await deliver(shop)
    await shop.source.execute("ANALYZE outbox")
    await shop.audit()

    for new in 0, 20:
        if new:
            await insert(shop.source, new)
            await deliver(shop)
        before = await shop.rows_read()
        assert (await shop.audit())["counts"]["verified"] == new
        assert await shop.rows_read() - before < OLD_ROWS / 10


@pytest.mark.parametrize("version", with_oldest_and_newest("18"))
async def test_it_reads_only_new_rows(shop_of, version):
    shop = await shop_of(version)
    await insert(shop.source, OLD_ROWS)

    await assert_reads_only_new_rows(shop)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "kind", "before"),
    [
        (OUTBOX, "polling", OWN_TXID),
        (PARTITIONED, "slot", OWN_TXID),
        (OUTBOX, "slot", FOREIGN_TXID),
        (OUTBOX, "slot", "ALTER TABLE outbox ALTER txid SET DEFAULT '0'"),
    ],
    ids=["polling", "partitions", "restored rows", "rows older than the column"],
)
async def test_it_reads_only_new_rows_of_other_outboxes(shop_of, table, kind, before):
    shop = await shop_of(table=table, CDC_SOURCE=kind)
    await shop.source.execute(before)
    await insert(shop.source, OLD_ROWS)
    await shop.source.execute(OWN_TXID)

    await assert_reads_only_new_rows(shop)


@pytest.mark.parametrize(
    "kind", ["slot", pytest.param("polling", marks=pytest.mark.slow)]
)
async def test_it_checks_transactions_that_straddle_the_horizon(shop_of, kind):
    shop = await shop_of(CDC_SOURCE=kind)
    with (
        psycopg.connect(shop.source.dsn) as early,
        psycopg.connect(shop.source.dsn) as late,
    ):
        async with shop.process(CDC_STATUS_INTERVAL_S="0.2") as relay:
            await relay.streaming()
            ((txid,),) = early.execute("SELECT pg_current_xact_id()::text::int8")
            ((committed_late,),) = late.execute(INSERT)
            with early.transaction():  # its xmin is above the horizon, its txid below
                ((in_savepoint,),) = early.execute(INSERT)
            early.commit()

            async def is_passed():
                await insert(shop.source, 1)
                return (shop.position().coverage.horizon or 0) > txid

            await eventually(is_passed)
            assert await relay.stop() == 0
        await shop.audit()

    await shop.finds_loss_of(committed_late, in_savepoint)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (WITHOUT_TXID, "SELECT"),
        (NO_INDEX, "SELECT"),
        (NULL_TXID, "SELECT"),
        ("SELECT", WITHOUT_TXID),
    ],
    ids=["no txid", "no index", "null", "txid dropped"],
)
async def test_it_checks_rows_that_txid_cannot_find(shop_of, before, after):
    shop = await shop_of()
    await shop.source.execute(before)
    await shop.run_once(1)
    await deliver(shop)
    await shop.audit()
    await shop.source.execute(after)

    await shop.finds_loss_of(*await insert(shop.source, 1))


@pytest.mark.slow
@pytest.mark.parametrize("had_txid", [False, True])
async def test_it_checks_rows_from_before_the_column_was_added(shop_of, had_txid):
    shop = await shop_of()
    await shop.source.execute("SELECT" if had_txid else WITHOUT_TXID)
    await deliver(shop)
    await shop.audit()
    await shop.source.execute(WITHOUT_TXID if had_txid else "SELECT")
    lost = await insert(shop.source, 1)
    await shop.succeeds("init", "--upgrade", "--yes")

    await shop.finds_loss_of(*lost)


@pytest.mark.slow
@pytest.mark.parametrize("txid", ["3", "999999999999"])
async def test_it_returns_to_a_pending_row_from_another_cluster(shop_of, txid):
    shop = await shop_of()
    await deliver(shop)
    lost = await shop.source.value(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, txid)"
        " VALUES ('order', '1', 'Placed', %s::xid8) RETURNING id::text",
        txid,
    )
    assert (await shop.audit())["counts"]["pending"] == 1

    await shop.finds_loss_of(lost)


@pytest.mark.slow
async def test_state_without_txids_continues_at_its_horizon(shop_of):
    """Release 0.12.0 writes such a state."""
    shop = await shop_of()
    old = await insert(shop.source, 1)
    await deliver(shop)
    await shop.audit()
    stored = json.loads(shop.state.read_text("utf-8"))
    assert stored.pop("lowest_txids")
    shop.state.write_text(json.dumps(stored), "utf-8")
    rewrite(shop, [event for event in shop.events() if event["id"] not in old])

    await shop.finds_loss_of(*await insert(shop.source, 1))
