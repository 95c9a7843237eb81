"""Migrations, copies and second services: each printed remedy is run as printed."""

import asyncio
import re
from dataclasses import replace

import pytest

from tests.integration.sources.polling.relays import polling_relay
from tests.relays.harness import OPERATOR
from tests.relays.to_file import FileRelay, accepted_gap

pytestmark = pytest.mark.postgres

BILLING = {"CDC_OUTBOX__TABLES": "public.billing"}
REPLACE = (
    "ALTER TABLE outbox RENAME TO outbox_old;"
    " CREATE TABLE outbox (LIKE outbox_old INCLUDING ALL)"
)


@pytest.fixture
def relay_of(source_of, tmp_path):
    async def make(kind, server=None):
        source = await source_of("15", server=server)
        relay = kind(source=source, path=tmp_path / "events")
        await relay.succeeds("init")
        return relay

    return make


def settings_in(text):
    return dict(re.findall(r"(CDC_[A-Z_]+)=(\S+)", text))


async def insert(relay, table="outbox"):
    return await relay.source.value(
        f"INSERT INTO {table} (aggregatetype, aggregateid, type)"
        " VALUES ('order', '1', 'Placed') RETURNING id::text"
    )


@pytest.mark.parametrize("kind", [FileRelay, polling_relay])
async def test_second_service_is_refused_and_gets_its_own_names(relay_of, kind):
    first = await relay_of(kind)
    async with first.process() as running:
        await running.streaming()
        code, _, err = await first.cdc("init", **BILLING)
        assert code == OPERATOR, err
        own = settings_in(err.partition("to move")[0]) | BILLING
        second = replace(first, path=first.path.with_name("billing"))
        await second.succeeds("init", **own)
        async with second.process(**own):
            await second.has(await insert(first, "billing"))
        await first.has(await insert(first))
    waiting = await insert(first)

    reason, _ = await first.stops(**BILLING)
    await first.run_once(1)

    assert "reads table public.outbox, not table public.billing" in reason
    assert waiting in first.ids()


async def test_second_service_is_not_told_to_alter_the_leaders_publication(relay_of):
    first = await relay_of(FileRelay)
    await first.source.execute("CREATE TABLE billing (LIKE outbox INCLUDING ALL)")
    second = replace(first, path=first.path.with_name("billing"))
    async with first.process() as running:
        await running.streaming()
        _, remedy = await second.stops(**BILLING)
        own = settings_in(remedy.partition(";")[0]) | BILLING
        await second.succeeds("init", **own)
        async with second.process(**own):
            await second.has(await insert(first, "billing"))


async def test_init_of_a_second_service_refuses_to_take_a_stopped_relays_slot(relay_of):
    first = await relay_of(FileRelay)
    await first.run_once(1)
    waiting = await insert(first)
    second = replace(first, path=first.path.with_name("billing"))

    code, _, err = await second.cdc("init", **BILLING)
    await first.run_once(1)

    assert code == OPERATOR, err
    assert waiting in first.ids()


async def test_relay_moves_to_another_table_by_listing_both(relay_of):
    relay = await relay_of(FileRelay)
    ids = [*await relay.run_once(1), await insert(relay)]

    _, _, err = await relay.cdc("init", **BILLING)
    both = settings_in(err.partition("to move")[2])
    await relay.succeeds("init", **both)
    ids += await relay.run_once(1, **both)
    async with relay.process(**BILLING):
        ids.append(await insert(relay, "billing"))
        await relay.has(*ids)

    assert relay.ids() == ids


async def test_no_event_is_lost_when_the_outbox_table_is_replaced(relay_of):
    relay = await relay_of(FileRelay)
    ids = [*await relay.run_once(1), await insert(relay)]
    await relay.source.execute(REPLACE)
    ids.append(await insert(relay))
    await relay.succeeds("init")

    stderr = await relay.refuses()
    await relay.succeeds("adopt", "--accept-gap", accepted_gap(stderr))
    await relay.succeeds("replay", "--unproven", "--yes")
    ids += await relay.run_once(1)

    assert "public.outbox_old" in stderr
    assert sorted(relay.ids()) == sorted(ids)


async def test_polling_stops_until_unpublished_rows_are_copied_into_the_new_table(
    relay_of,
):
    relay = await relay_of(polling_relay)
    ids = [*await relay.run_once(1), await insert(relay)]
    await relay.source.execute(REPLACE)

    reason, remedy = await relay.stops()
    await relay.source.execute(re.search("INSERT .*;", remedy)[0])
    ids += await relay.run_once(1)

    assert "public.outbox_old), which has 1 unpublished row" in reason
    assert relay.ids() == ids


@pytest.mark.slow
async def test_polling_recovers_rows_written_without_txid(relay_of):
    relay = await relay_of(polling_relay)
    ids = await relay.run_once(1)
    await relay.source.execute("ALTER TABLE outbox DROP txid, DROP seq")
    ids.append(await insert(relay))
    await relay.succeeds("init", "--upgrade", "--yes")

    _, remedy = await relay.stops()
    await relay.follow(remedy)
    ids += await relay.run_once(1)

    assert relay.ids() == ids


@pytest.mark.parametrize("kind", [FileRelay, polling_relay])
async def test_harmless_migrations_stop_nothing(relay_of, kind):
    relay = await relay_of(kind)
    ids = await relay.run_once(1)
    for statement in (
        "TRUNCATE outbox RESTART IDENTITY",
        "ALTER TABLE outbox ADD note text, ALTER type TYPE varchar(99)",
        "ALTER TABLE outbox OWNER TO pg_monitor",
        "VACUUM FULL outbox",
    ):
        await relay.source.execute(statement)
        ids.append(await insert(relay))
    ids += await relay.run_once(1)

    assert relay.ids() == ids


@pytest.mark.slow
async def test_printed_resnapshot_recovers_a_row_written_while_a_column_was_missing(
    relay_of,
):
    relay = await relay_of(FileRelay)
    await relay.source.execute("ALTER TABLE outbox DROP type")
    missed = await relay.source.value(
        "INSERT INTO outbox (aggregatetype, aggregateid) VALUES ('order', '1')"
        " RETURNING id::text"
    )
    await relay.source.execute("ALTER TABLE outbox ADD type text DEFAULT 'Placed'")

    _, remedy = await relay.stops(3)
    assert (await relay.cdc("check"))[0] != 0
    await relay.follow(remedy)

    assert [missed, *await relay.run_once(1)] == relay.ids()


@pytest.mark.slow
async def test_switch_refuses_rows_with_the_txid_of_another_cluster(relay_of):
    relay = await relay_of(FileRelay)
    await relay.run_once(1)
    await relay.source.execute("UPDATE outbox SET txid = '4000000000'")

    code, _, err = await relay.cdc("switch", "polling", "--yes")
    await relay.source.execute(re.search("UPDATE .*;", err)[0])

    assert code == 3
    await relay.succeeds("switch", "polling", "--yes")


async def test_init_advances_a_slot_that_predates_the_publication(source_of, tmp_path):
    relay = FileRelay(source=await source_of("15"), path=tmp_path / "events")
    await relay.source.execute("CREATE TABLE orders (id int)")
    await relay.source.value(
        "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')::text",
        relay.source.slot,
    )
    await relay.source.execute("INSERT INTO orders VALUES (1)")

    await relay.succeeds("init")

    assert [await insert(relay), *await relay.run_once(1)] == relay.ids()


async def test_automatic_resnapshot_is_refused_if_a_restart_could_be_a_restore(
    relay_of, private_postgres
):
    server = private_postgres("15")
    relay = await relay_of(FileRelay, server)
    await relay.run_once(1)
    # This is also what a backup from before that event looks like.
    await relay.source.execute("DELETE FROM outbox")
    await relay.source.drop_slot()
    await relay.source.disconnect()
    await asyncio.to_thread(server.restart)

    reason, _ = await relay.stops(CDC_ON_SLOT_LOSS="resnapshot")

    assert "restored backup" in reason


@pytest.mark.kafka
async def test_database_copy_cannot_take_the_position_of_a_running_relay(
    source_of, kafka, topic, tmp_path
):
    to_kafka = {
        "CDC_NAME": topic,
        "CDC_SINK": "kafka",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
    }
    production = FileRelay(source=await source_of("15"), path=tmp_path / "events")
    copy = replace(production, source=await source_of("15"))
    await copy.succeeds("init", **to_kafka)
    await production.succeeds("init", **to_kafka)

    async with production.process(**to_kafka) as running:
        await running.streaming()
        _, remedy = await copy.stops(**to_kafka)
        code, _, err = await copy.cdc("resnapshot", "--all", "--yes", **to_kafka)
        await running.streaming()

    assert remedy.index("CDC_NAME") < remedy.index("cdc recover")
    assert code == OPERATOR
    assert "is running on another server or database" in err
