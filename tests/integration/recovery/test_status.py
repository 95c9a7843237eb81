"""``cdc status`` says why a relay's own recovery has stopped, or what it waits for."""

import asyncio
from dataclasses import replace

import pytest

from tests.integration.audit.stage import UNHEALTHY, ask, status_when
from tests.relays.harness import Relay
from tests.relays.to_file import FileRelay
from tests.servers.postgres_copies import dump, restore
from tests.waiting import eventually
from walferry_base.lsn import Lsn

pytestmark = pytest.mark.postgres

RECOVERIES = {
    "restored_dump": {"CDC_SOURCE": "polling"},
    "lost_slot": {"CDC_ON_SLOT_LOSS": "resnapshot"},
    "added_table": {},
    "first_slot_snapshot": {"CDC_SNAPSHOT": "outbox"},
    "first_polling_snapshot": {"CDC_SNAPSHOT": "outbox", "CDC_SOURCE": "polling"},
}
"""Every phase in which a relay publishes rows from the table, not from its stream."""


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


async def needing(recovery, relay, restored, topics):
    """Commit a row for each topic, which only the relay's next recovery can publish.

    Returns that relay, and the ids of the rows.
    """
    source = relay.source
    if recovery == "added_table":
        return await with_added_table(relay, topics)
    if "CDC_SNAPSHOT" in RECOVERIES[recovery]:
        await relay.succeeds("init", "--yes")
    else:
        await start_once(relay)
    ids = [await source.insert_event(topic, key=topic) for topic in topics]
    if recovery == "lost_slot":
        await source.drop_slot()
    elif recovery == "restored_dump":
        relay = await restored(relay)
        await relay.succeeds("adopt")
    return relay, ids


async def with_added_table(relay, topics):
    source = relay.source
    both = {"CDC_OUTBOX__TABLES": "public.outbox,public.tenant"}
    await relay.succeeds("init", "--yes")
    async with relay.process(CDC_STATUS_INTERVAL_S="0.2") as process:
        await process.streaming()
        await relay.succeeds("init", "--yes", **both)
        insert = (
            "INSERT INTO tenant (aggregatetype, aggregateid, type)"
            " VALUES (%s, %s, 'Placed') RETURNING id::text"
        )
        ids = [await source.value(insert, topic, topic) for topic in topics]
        written = Lsn.parse(await source.value("SELECT pg_current_wal_lsn()::text"))

        async def has_passed_them():
            return await relay.slot_at() >= written

        await eventually(has_passed_them)
        assert await process.stop() == 0
    return replace(relay, overrides=relay.overrides | both), ids


async def waits_for(relay, topic):
    """Return the first status whose main problem is that a topic is missing."""
    missing = f"topic '{topic}' does not exist"
    return await status_when(
        relay, lambda status: missing in status["problems"][0]["reason"], UNHEALTHY
    )


@pytest.mark.slow
@pytest.mark.parametrize("recovery", RECOVERIES)
async def test_stop_at_a_rejected_row_is_shown_with_a_remedy_that_works(
    source, restored, tmp_path, recovery
):
    relay = FileRelay(
        source=source, path=tmp_path / "events", overrides=RECOVERIES[recovery]
    )
    relay, (_, *ids) = await needing(
        recovery, relay, restored, ["not a topic", "order"]
    )

    reason, remedy = await relay.stops(5)

    stop = (await ask(relay, "status", code=UNHEALTHY))["last_stop"]
    assert stop is not None
    assert (stop["is_current"], stop["remedy"]) == (True, remedy)
    assert stop["reason"].startswith(reason)
    shown = await relay.output("status", code=UNHEALTHY)
    assert all(alternative in shown for alternative in remedy.split("; "))
    if "CDC_SOURCE" not in RECOVERIES[recovery]:
        await relay.follow(remedy)
        ids += await relay.run_once(1)
    else:
        name, value = remedy.split()[-1].split("=")
        ids += await relay.run_once(1, **{name: value})
    assert relay.ids() == ids


@pytest.mark.slow
@pytest.mark.kafka
@pytest.mark.parametrize("recovery", RECOVERIES)
async def test_wait_for_a_missing_topic_is_shown_and_ends_with_its_creation(
    source, restored, to_kafka, topics, topic, recovery
):
    relay = Relay(source=source, overrides=to_kafka | RECOVERIES[recovery])
    relay, ids = await needing(recovery, relay, restored, [topic])

    async with relay.process() as process:
        await process.logged(event="topic_missing", topic=topic)
        status = await waits_for(relay, topic)
        ids.append(await relay.source.insert_event(topic))
        await topics.create(topic, partitions=1)
        records = await topics.read(topic, 2)

    assert (status["state"], status["healthy"]) == ("resnapshot", False)
    assert "cdc recover" not in status["problems"][0]["remedy"]
    assert [dict(record.headers)["id"].decode() for record in records] == ids


@pytest.mark.kafka
@pytest.mark.parametrize("recovery", RECOVERIES)
@pytest.mark.slow
async def test_recovery_that_is_stopped_and_then_killed_is_repeated_in_full(
    source, restored, to_kafka, topics, topic, recovery
):
    """Storing the term for a stop does not mark any row as published."""
    relay = Relay(source=source, overrides=to_kafka | RECOVERIES[recovery])
    relay, ids = await needing(recovery, relay, restored, [topic] * 3)

    async with relay.process() as process:
        await process.logged(event="topic_missing", topic=topic)
        assert await process.stop() == 0
    stopped = (await ask(relay, "status", code=UNHEALTHY))["last_stop"]
    async with relay.process() as process:
        await process.logged(event="topic_missing", topic=topic)
        await process.kill()
    await status_when(relay, lambda status: status["state"] == "stopped", UNHEALTHY)
    killed = await relay.output("status", code=UNHEALTHY)

    await topics.create(topic, partitions=1)
    async with relay.process() as process:
        await process.streaming()
        ids.append(await relay.source.insert_event(topic))
        records = await topics.read(topic, len(ids))

    assert [dict(record.headers)["id"].decode() for record in records] == ids
    assert stopped is not None
    assert (stopped["kind"], stopped["is_current"]) == ("requested", True)
    assert "no reason recorded" in killed


@pytest.mark.slow
async def test_failed_backfill_stores_only_its_leader_term_and_why_it_stopped(
    source, tmp_path
):
    """Even the timestamp stays: if the slot is lost, the outage is dated from it."""
    relay = FileRelay(source=source, path=tmp_path / "events")
    relay, _ = await with_added_table(relay, ["not a topic"])
    before = relay.position()

    await relay.stops(5)

    after = relay.position()
    assert after == replace(before, term=before.term + 1, last_stop=after.last_stop)


@pytest.mark.parametrize("kind", ["polling", "slot"])
@pytest.mark.slow
async def test_polling_relay_can_start_without_its_first_snapshot_after_that_failed(
    source, restored, tmp_path, kind
):
    """The record of the stop is no position: the relay still counts as new."""
    recovery = "first_polling_snapshot"
    relay = FileRelay(
        source=source, path=tmp_path / "events", overrides=RECOVERIES[recovery]
    )
    relay, _ = await needing(recovery, relay, restored, ["not a topic"])
    await relay.stops(5)
    status = await ask(relay, "status", code=UNHEALTHY)
    assert status["position_stored_at"] is None

    relay = replace(relay, overrides={"CDC_SOURCE": kind})
    await relay.succeeds("init", "--yes")

    assert (await ask(relay, "status", code=UNHEALTHY))["last_stop"] is None
    assert await relay.run_once(1) == relay.ids()


@pytest.mark.kafka
async def test_status_shows_the_missing_topic_and_stops_asking_for_adopt_once_it_ran(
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
        assert "cdc recover" not in str(status["problems"])
        await topics.create(topic, partitions=1)
        await process.streaming()
        assert len(await topics.read(topic, 1)) == 1
