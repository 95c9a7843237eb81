"""`cdc destroy` removes all of one relay, and nothing of any other."""

from dataclasses import replace

import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.sources.polling.relays import polling_relay
from tests.integration.sources.test_identity import BILLING, insert, relay_of
from tests.relays.harness import OPERATOR
from tests.relays.to_file import FileRelay
from tests.released.capture import CUSTOM_SINK

pytestmark = pytest.mark.postgres

__all__ = ["relay_of"]


async def slots(relay):
    return await relay.source.value(
        "SELECT count(*) FROM pg_replication_slots WHERE database = current_database()"
    )


async def publications(relay):
    return await relay.source.value("SELECT count(*) FROM pg_publication")


def position_file(relay):
    return relay.path.with_name(relay.path.name + ".position")


@pytest.mark.parametrize("kind", [FileRelay, polling_relay])
async def test_relay_is_removed_once_it_is_stopped_and_drained(relay_of, kind):
    relay = await relay_of(kind)
    async with relay.process() as running:
        await running.streaming()
        code, _, err = await relay.cdc("destroy", "--force", "--yes")
        assert code != 0
        assert "is running" in err
    waiting = await insert(relay)

    code, _, err = await relay.cdc("destroy", "--yes")
    assert (code, "1 event is pending" in err) == (OPERATOR, True)
    await relay.run_once(1)
    await relay.succeeds("destroy", "--dry-run")
    assert (await relay.cdc("destroy"))[0] == 2
    assert position_file(relay).exists()
    await relay.succeeds("destroy", "--yes")

    assert (await slots(relay), await publications(relay)) == (0, 0)
    assert not position_file(relay).exists()
    assert waiting in relay.ids()
    assert await relay.source.value("SELECT count(*) FROM outbox") == 2
    assert "nothing to remove" in (await relay.cdc("destroy", "--yes"))[1]
    await relay.succeeds("init")
    await relay.run_once(1)


async def test_destroying_a_relay_with_parked_events_requires_force(relay_of):
    relay = await relay_of(FileRelay)
    await relay.source.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('a b', '2', 'T')"
    )
    async with relay.process(CDC_ON_REFUSED="park") as running:
        await running.shows("walferry_parked_events", 1)

    code, _, err = await relay.cdc("destroy", "--yes")
    assert (code, await slots(relay)) == (OPERATOR, 1)
    await relay.succeeds(*err.rpartition("cdc ")[2].split())

    assert await slots(relay) == 0
    assert (await relay.cdc("parked", "list", "--json"))[1].strip() == "[]"


async def test_other_relays_keep_their_slot_and_a_shared_publication(relay_of):
    first = await relay_of(FileRelay)
    await first.run_once(1)
    second = replace(first, path=first.path.with_name("second"))
    own_slot = {"CDC_SLOT__NAME": f"{first.source.slot}_2"}
    polling = {"CDC_NAME": "polls", "CDC_SOURCE": "polling"}
    await second.succeeds("init", **own_slot)
    await first.source.execute("CREATE TABLE billing (LIKE outbox INCLUDING ALL)")

    assert (await second.cdc("destroy", "--yes", CDC_NAME="typo"))[0] == OPERATOR
    assert (await second.cdc("destroy", "--yes", "--force", **BILLING))[0] == OPERATOR
    await second.succeeds("destroy", "--yes", **own_slot)
    assert (await slots(first), await publications(first)) == (1, 1)

    await second.succeeds("init", "--yes", CDC_SLOT__NAME="unused", **polling)
    # As prune prints it: only the name differs from the first relay's settings.
    await first.succeeds("destroy", "--yes", CDC_NAME="polls")

    assert await first.source.value("SELECT count(*) FROM walferry_poll") == 0
    await first.run_once(1)


@pytest.mark.kafka
async def test_kafka_position_is_removed_even_if_the_database_is_gone(
    relay_of, kafka, topic
):
    relay = await relay_of(polling_relay)
    settings = {
        "CDC_NAME": "gone",
        "CDC_SINK": "kafka",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
        "CDC_KAFKA__PARKED_TOPIC": f"{topic}.parked",
    }
    await relay.succeeds("init", **settings)
    async with relay.process(**settings) as running:
        await running.streaming()
        # A killed relay's last write could arrive later, and look like a heartbeat.
        assert await running.stop() == 0
    settings["CDC_POSTGRES__DSN"] = make_conninfo(relay.source.dsn, dbname="dropped")

    assert "removed its stored" in (await relay.cdc("destroy", "--yes", **settings))[1]
    assert "nothing to remove" in (await relay.cdc("destroy", "--yes", **settings))[1]


async def test_only_this_relays_row_is_deleted_from_the_position_table(
    relay_of, tmp_path, monkeypatch
):
    relay = await relay_of(polling_relay)
    (tmp_path / "custom.py").write_text(CUSTOM_SINK)
    monkeypatch.chdir(tmp_path)
    for name in ("one", "two"):
        settings = {"CDC_NAME": name, "CDC_SINK": "custom:Sink"}
        await relay.succeeds("init", **settings)
        async with relay.process(**settings) as running:
            await running.streaming()

    await relay.succeeds("destroy", "--yes", **settings)

    names = "SELECT array_agg(name) FROM walferry_position"
    assert await relay.source.value(names) == ["one"]
