"""``cdc status`` says why a relay's own recovery has stopped, or what it waits for."""

import asyncio
from dataclasses import replace

import pytest

from tests.integration.audit.stage import UNHEALTHY, ask, status_when
from tests.relays.harness import Relay
from tests.relays.to_file import FileRelay
from tests.servers.postgres_copies import dump, restore

pytestmark = pytest.mark.postgres

RECOVERIES = {
    "restored_dump": {"CDC_SOURCE": "polling"},
    "lost_slot": {"CDC_ON_SLOT_LOSS": "resnapshot"},
}


@pytest.fixture
def server(private_postgres):
    return private_postgres("15")


@pytest.fixture
async def source(server, source_of):
    return await source_of("15", server=server)


@pytest.fixture
def restored(server, source_of):
    """Return a function that moves a relay to a restored dump of its database."""

    async def move(relay):
        target = await source_of("15", server=server)
        script = await asyncio.to_thread(dump, server, relay.source.dsn)
        await asyncio.to_thread(restore, server, target.dsn, script)
        return replace(relay, source=target)

    return move


@pytest.fixture
def to_kafka(kafka, topic):
    return {
        "CDC_NAME": topic,
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_OUTBOX__TOPIC": "{aggregatetype}",
    }


async def start_once(relay):
    await relay.succeeds("init", "--yes")
    async with relay.process() as process:
        await process.streaming()
        assert await process.stop() == 0


async def needing(recovery, relay, restored):
    """Return the relay in a state from which its next start recovers."""
    if recovery == "lost_slot":
        await relay.source.drop_slot()
        return relay
    moved = await restored(relay)
    await moved.succeeds("adopt")
    return moved


async def waits_for(relay, topic):
    """Return the first status whose main problem is that a topic is missing."""
    missing = f"topic '{topic}' does not exist"
    return await status_when(
        relay, lambda status: missing in status["problems"][0]["reason"], UNHEALTHY
    )


@pytest.mark.parametrize("recovery", RECOVERIES)
async def test_stop_at_a_rejected_row_is_shown_with_a_remedy_that_works(
    source, restored, tmp_path, recovery
):
    relay = FileRelay(
        source=source, path=tmp_path / "events", overrides=RECOVERIES[recovery]
    )
    await start_once(relay)
    await source.insert_event("not a topic", "bad")
    ids = [await source.insert_event()]
    relay = await needing(recovery, relay, restored)

    reason, remedy = await relay.stops(5)

    stop = (await ask(relay, "status", code=UNHEALTHY))["last_stop"]
    assert stop is not None
    assert (stop["is_current"], stop["remedy"]) == (True, remedy)
    assert stop["reason"].startswith(reason)
    assert remedy in await relay.output("status", code=UNHEALTHY)
    if recovery == "lost_slot":
        await relay.follow(remedy)
        ids += await relay.run_once(1)
    else:
        name, value = remedy.split()[-1].split("=")
        ids += await relay.run_once(1, **{name: value})
    assert relay.ids() == ids


@pytest.mark.kafka
@pytest.mark.parametrize("recovery", RECOVERIES)
async def test_wait_for_a_missing_topic_is_shown_and_ends_with_its_creation(
    source, restored, to_kafka, topics, topic, recovery
):
    relay = Relay(source=source, overrides=to_kafka | RECOVERIES[recovery])
    await start_once(relay)
    ids = [await source.insert_event(topic)]
    relay = await needing(recovery, relay, restored)

    async with relay.process() as process:
        await process.logged(event="topic_missing", topic=topic)
        status = await waits_for(relay, topic)
        ids.append(await relay.source.insert_event(topic))
        await topics.create(topic, partitions=1)
        records = await topics.read(topic, 2)

    assert (status["state"], status["healthy"]) == ("resnapshot", False)
    assert "cdc resnapshot" not in status["problems"][0]["remedy"]
    assert [dict(record.headers)["id"].decode() for record in records] == ids


@pytest.mark.kafka
async def test_relay_that_waited_for_adopt_shows_the_missing_topic_instead(
    source, restored, to_kafka, topics, topic
):
    relay = Relay(source=source, overrides=to_kafka | RECOVERIES["restored_dump"])
    await start_once(relay)
    await source.insert_event(topic)
    relay = await restored(relay)

    async with relay.process() as process:
        await process.logged(event="giving_up")
        await relay.succeeds("adopt")
        await process.logged(event="topic_missing", topic=topic)

        status = await waits_for(relay, topic)
        assert status["state"] == "resnapshot"
        assert "cdc adopt" not in str(status["problems"])
        await topics.create(topic, partitions=1)
        await process.streaming()
        assert len(await topics.read(topic, 1)) == 1
