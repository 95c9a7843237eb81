"""Rebuilt tables, restarted sequences, restored rows and deleting applications."""

import re

import pytest

from tests.integration.sources.polling.relays import polling_relay
from tests.integration.sources.test_identity import REPLACE, insert
from tests.relays.harness import OPERATOR
from tests.relays.to_file import FileRelay, accepted_gap

pytestmark = pytest.mark.postgres

REQUIREMENT = 3
COPY = "INSERT INTO outbox OVERRIDING SYSTEM VALUE SELECT * FROM outbox_old"
PARTITIONED = """
CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregatetype text,
                     aggregateid text, type text, payload jsonb, headers jsonb)
    PARTITION BY HASH (id);
CREATE TABLE part PARTITION OF outbox FOR VALUES WITH (MODULUS 1, REMAINDER 0)
"""


@pytest.fixture
def relay_of(source_of, tmp_path):
    async def make(kind, plugin="pgoutput", before=None):
        relay = kind(source=await source_of("15", plugin), path=tmp_path / "events")
        if before:
            await relay.source.execute(before)
        await relay.succeeds("init")
        return relay

    return make


async def insert_and_delete(relay):
    event = await insert(relay)
    await relay.source.execute(f"DELETE FROM outbox WHERE id = '{event}'")
    return event


async def recover_replaced_table(relay):
    await relay.succeeds("adopt", "--accept-gap", accepted_gap(await relay.refuses()))
    await relay.succeeds("replay", "--unproven", "--yes")


async def test_switch_is_refused_while_the_application_deletes_its_rows(relay_of):
    relay = await relay_of(FileRelay)
    ids = [*await relay.run_once(1), await insert_and_delete(relay)]

    code, out, err = await relay.cdc("switch", "polling", "--yes")
    assert code == REQUIREMENT, out + err
    ids.append(await insert_and_delete(relay))
    await relay.follow(re.search("cdc switch polling --force --yes", err)[0])

    assert relay.ids() == ids
    assert await relay.source.slot_row() is None


async def test_wal2json_relay_does_not_resend_rows_copied_into_a_rebuilt_table(
    relay_of,
):
    relay = await relay_of(FileRelay, "wal2json")
    async with relay.process(with_http=False) as running:
        ids = [await insert(relay)]
        await relay.has(*ids)
        await relay.source.execute(f"{REPLACE}; {COPY}")
        assert await running.exited(30) == OPERATOR
    assert relay.ids() == ids
    ids.append(await insert_and_delete(relay))

    await recover_replaced_table(relay)

    assert [*ids, *await relay.run_once(1)] == relay.ids()


@pytest.mark.parametrize("plugin", ["pgoutput", "wal2json"])
async def test_stream_outlives_the_relays_ordinary_connections(relay_of, plugin):
    relay = await relay_of(FileRelay, plugin)
    async with relay.process() as running:
        await running.streaming()
        await relay.has(await insert(relay))
        walsender = (await relay.source.slot_row())["active_pid"]
        await relay.source.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name ~ '^walferry'"
            " AND backend_type = 'client backend'"
        )
        await relay.has(await insert(relay))

        assert (await relay.source.slot_row())["active_pid"] == walsender


@pytest.mark.parametrize("before", [None, PARTITIONED], ids=["plain", "partitioned"])
async def test_wal2json_publishes_pending_rows_once_if_copied_into_a_rebuilt_table(
    relay_of, before
):
    relay = await relay_of(FileRelay, "wal2json", before)
    ids = await relay.run_once(1)
    ids += [await insert(relay), await insert_and_delete(relay)]
    await relay.source.execute(REPLACE)
    await relay.source.execute(COPY)
    ids.append(await insert(relay))

    await recover_replaced_table(relay)

    assert [*ids, *await relay.run_once(1)] == relay.ids()


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE outbox ALTER seq RESTART",
        (
            "CREATE SEQUENCE s; ALTER TABLE outbox ALTER seq DROP IDENTITY;"
            " ALTER TABLE outbox ALTER seq SET DEFAULT nextval('s')"
        ),
    ],
    ids=["restarted", "replaced"],
)
async def test_polling_keeps_the_order_across_a_new_sequence(relay_of, change):
    relay = await relay_of(polling_relay)
    ids = [*await relay.run_once(2), await insert(relay)]
    await relay.source.execute(change)
    ids.append(await insert(relay))

    assert [*ids, *await relay.run_once(1)] == relay.ids()


@pytest.mark.slow
async def test_first_polling_init_refuses_rows_with_a_future_txid(relay_of):
    relay = await relay_of(polling_relay)
    await relay.succeeds("destroy", "--yes")
    await insert(relay)
    await relay.source.execute("UPDATE outbox SET txid = '4000000000'")

    code, out, err = await relay.cdc("init")
    assert code == REQUIREMENT, out + err
    await relay.source.execute(re.search("UPDATE .*;", err)[0])

    await relay.succeeds("init")


async def test_dropped_polled_table_is_recorded_as_a_possible_loss(relay_of):
    relay = await relay_of(polling_relay)
    ids = await relay.run_once(1)
    await insert(relay)
    await relay.source.execute(f"{REPLACE}; DROP TABLE outbox_old")

    ids += await relay.run_once(1)
    async with relay.process() as running:
        alarm = await running.logged(alarm="rows_deleted")
        code, out, _ = await relay.cdc("status")

    assert relay.ids() == ids
    assert "dropped" in str(alarm)
    assert (code != 0, "dropped" in out) == (True, True)
