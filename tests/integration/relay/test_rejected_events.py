"""Events that the broker rejects are parked, and delivered once it accepts them."""

import itertools
import json
import re
import shlex
import time
from typing import Any
lazy from collections.abc import Awaitable, Callable

import pytest

from tests.relays.process import RelayProcess, cdc, environment
from tests.waiting import eventually
lazy from tests.servers.kafka import Topics
lazy from tests.servers.postgres import Source

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

LARGE = "x" * 20_000
UNACKNOWLEDGED = 5
# For a relay that is stopped while an event waits for a topic that never comes.
SHORT_GRACE = {"CDC_GRACE_S": "1"}


def to_topic(source, kafka, topic, **changes):
    """Return the settings of a relay that publishes all events to one topic."""
    return environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_KAFKA__PARKED_TOPIC=f"{topic}.parked",
        CDC_OUTBOX__TOPIC=topic,
        **changes,
    )


async def ids(topics: Topics, topic: str) -> list[str]:
    records = await topics.read_to_end(topic)
    return [dict(record.headers)["id"].decode() for record in records]


@pytest.mark.parametrize("delivery", ["exactly_once", "at_least_once"])
async def test_oversized_event_blocks_its_key_until_the_limit_is_raised(
    source_of: Callable[..., Awaitable[Source]],
    kafka: Any,
    topics: Topics,
    topic: str,
    delivery: str,
) -> None:
    source = await source_of("18")
    await source.create_outbox()
    await topics.create(topic, partitions=3, configs={"max.message.bytes": "10000"})
    settings = environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_KAFKA__PARKED_TOPIC=f"{topic}.parked",
        CDC_KAFKA__DELIVERY=delivery,
        CDC_OUTBOX__TOPIC=topic,
        CDC_ON_REFUSED="park",
    )
    before = await source.insert_event(key="k")
    large = await source.insert_event(key="k", payload=LARGE)
    behind = await source.insert_event(key="k")
    other = await source.insert_event(key="other")

    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await topics.read(topic, 2)

        await relay.shows("walferry_parked_events", 2)
        assert set(await ids(topics, topic)) == {before, other}
        code, out, err = await cdc("parked", "retry", large, settings=settings)
        assert code == 5, err
        assert "stays parked: event" in out
        _, listed, _ = await cdc("parked", "--json", settings=settings)
        code, out, _ = await cdc("parked", "retry", "--all", settings=settings)
        named = [one["id"] for one in json.loads(listed) if one["position"] in out]
        assert (code, named) == (5, [large])
        await topics.configure(topic, max_message_bytes=1_000_000)
        code, out, err = await cdc(
            "parked", "retry", "--all", "--json", settings=settings
        )
        assert code == 0, (out, err)
        assert len(json.loads(out)["done"]) == 2
        later = await source.insert_event(key="k")
        await topics.read(topic, 5)
        assert await relay.stop() == 0

    arrived = await ids(topics, topic)
    first = [one for one in dict.fromkeys(arrived) if one != other]
    assert first == [before, large, behind, later]
    assert len(arrived) == 5 or delivery == "at_least_once"


async def test_event_parked_by_an_operator_keeps_its_cause_and_releases_its_key(
    source_of, kafka, topics, topic
):
    source = await source_of("18")
    await source.create_outbox()
    await topics.create(topic, configs={"max.message.bytes": "10000"})
    settings = to_topic(source, kafka, topic, CDC_ON_REFUSED="stop")
    large = await source.insert_event(key="k", payload=LARGE)
    behind = await source.insert_event(key="k")
    _, _, err = await cdc("run", settings=settings)
    await cdc(
        *re.search(r"cdc (parked park [\w-]+)", err)[1].split(), settings=settings
    )

    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await relay.shows("walferry_parked_events", 2)
        parked = json.loads((await cdc("parked", "--json", settings=settings))[1])
        await topics.configure(topic, max_message_bytes=1_000_000)
        _, out, _ = await cdc("parked", "retry", large, "--json", settings=settings)

    assert await ids(topics, topic) == [large, behind]
    assert json.loads(out)["done"] == [one["position"] for one in parked]
    assert "max.message.bytes" in parked[0]["reason"]
    stopped = next(line for line in err.splitlines() if "giving_up" in line)
    assert parked[0]["reason"].endswith(json.loads(stopped)["reason"])


async def test_failed_retry_leaves_no_backlog_on_an_idle_outbox(
    source_of, kafka, topics, topic
):
    source = await source_of("18")
    await source.create_outbox()
    await topics.create(topic, configs={"max.message.bytes": "10000"})
    settings = to_topic(source, kafka, topic, CDC_ON_REFUSED="park")
    await source.insert_event(payload=LARGE)

    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await relay.shows("walferry_parked_events", 1)
        code, _, err = await cdc("parked", "retry", "--all", settings=settings)
        assert code == 5, err

        async def nothing_waits():
            return await relay.metric("walferry_oldest_unacked_seconds") == 0

        await eventually(nothing_waits, 45.0)


async def test_many_refused_events_are_parked_in_seconds(
    source_of: Callable[..., Awaitable[Source]], kafka: Any, topics: Topics, topic: str
) -> None:
    """An application that writes one oversized event usually writes many."""
    source = await source_of("18")
    await source.create_outbox()
    await topics.create(topic, partitions=3, configs={"max.message.bytes": "10000"})
    settings = to_topic(source, kafka, topic, CDC_ON_REFUSED="park")
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        began = time.monotonic()
        await source.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
            " SELECT 'o', n::text, 't', to_jsonb(repeat('x', 20000))"
            " FROM generate_series(1, 500) n"
        )
        last = await source.insert_event(key="last")
        await topics.read(topic, 1, 60.0)
        took_s = time.monotonic() - began
        await relay.shows("walferry_parked_events", 500)
        assert await relay.metric("walferry_sessions_started_total") < 5
        assert await relay.stop() == 0

    assert await ids(topics, topic) == [last]
    assert took_s < 20


async def test_printed_command_parks_the_rejected_event(
    source_of: Callable[..., Awaitable[Source]], kafka: Any, topics: Topics, topic: str
) -> None:
    """The command creates the parking store, since nothing was parked before."""
    source = await source_of("15", "wal2json")
    await source.create_outbox()
    await topics.create(topic, configs={"max.message.bytes": "10000"})
    settings = to_topic(source, kafka, topic, CDC_ON_REFUSED="stop")
    large = await source.insert_event(key="k", payload=LARGE)
    behind = await source.insert_event(key="k")
    other = await source.insert_event(key="other")
    async with RelayProcess(settings, with_http=False) as relay:
        assert await relay.exited(40.0) == 5
    line = next(one for one in relay.log if one.get("event") == "giving_up")

    command = line["remedy"].partition("to continue without this event: ")[2]
    arguments = shlex.split(command.partition(";")[0])[1:]
    code, _out, err = await cdc(*arguments, settings=settings)
    assert code == 0, err

    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await topics.read(topic, 1)
        assert await relay.stop() == 0
    assert await ids(topics, topic) == [other]
    code, out, err = await cdc("parked", "list", "--json", settings=settings)
    assert [one["id"] for one in json.loads(out)] == [large, behind], err


async def test_oversized_event_arrives_once_the_printed_limits_are_set(
    source_of: Callable[..., Awaitable[Source]], kafka: Any, topics: Topics, topic: str
) -> None:
    """It exceeds both the relay's limit and the topic's."""
    source = await source_of("18")
    await source.create_outbox()
    await topics.create(topic)
    settings = environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_OUTBOX__TOPIC=topic,
        CDC_ON_REFUSED="stop",
    )
    large = await source.insert_event(key="k", payload="x" * 1_200_000)
    behind = await source.insert_event(key="k")
    async with RelayProcess(settings, with_http=False) as relay:
        assert await relay.exited(40.0) == 5
    line = next(one for one in relay.log if one.get("event") == "giving_up")

    own = re.search(r"set (CDC_\w+)=(\d+)", line["remedy"])
    command = re.search(r"kafka-configs\.sh [^(]+", line["remedy"])
    assert own
    assert command
    typed = dict(itertools.pairwise(shlex.split(command[0])))
    assert typed["--bootstrap-server"] == kafka.bootstrap_servers
    name, _, value = typed["--add-config"].partition("=")
    await topics.configure(typed["--entity-name"], **{name: value})

    async with RelayProcess(settings | {own[1]: own[2]}) as relay:
        await relay.streaming()
        await topics.read(topic, 2)
        assert await relay.stop() == 0
    assert await ids(topics, topic) == [large, behind]


async def test_delivered_event_is_not_parked_after_a_settings_change(
    source_of: Callable[..., Awaitable[Source]], kafka: Any, topics: Topics, topic: str
) -> None:
    """An earlier event waits for its topic, so the restart resends all of them."""
    source = await source_of("18")
    await source.create_outbox()
    await topics.create(f"{topic}.order")
    settings = environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_KAFKA__PARKED_TOPIC=f"{topic}.parked",
        CDC_OUTBOX__TOPIC=f"{topic}.{{aggregatetype}}",
        CDC_ON_REFUSED="park",
    )
    async with RelayProcess(
        settings | SHORT_GRACE | {"CDC_PARK_KEY": "false"}
    ) as relay:
        await relay.streaming()
        await source.insert_event("missing")
        no_topic = await source.insert_event("a b", key="k")
        delivered = await source.insert_event(key="k")
        await topics.read(f"{topic}.order", 1)
        assert await relay.stop() == UNACKNOWLEDGED

    async with RelayProcess(settings) as relay:
        behind = await source.insert_event(key="k")

        await relay.shows("walferry_parked_events", 2)
        await topics.create(f"{topic}.missing")
        discard = "parked", "discard", no_topic, "--yes"
        code, out, err = await cdc(*discard, settings=settings)
        assert (code, out) == (0, "1 event discarded\n"), err
        await topics.read(f"{topic}.order", 2)
        assert await relay.stop() == 0
    assert await ids(topics, f"{topic}.order") == [delivered, behind]


async def test_row_of_an_added_table_is_not_mistaken_for_a_parked_one(
    source_of: Callable[..., Awaitable[Source]], kafka: Any, topics: Topics, topic: str
) -> None:
    """It gets the parked event's former position, and both are redelivered."""
    source = await source_of("18")
    await topics.create(f"{topic}.order")
    settings = environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_KAFKA__PARKED_TOPIC=f"{topic}.parked",
        CDC_OUTBOX__TOPIC=f"{topic}.{{aggregatetype}}",
        CDC_OUTBOX__TABLES="public.outbox,public.second",
        CDC_ON_REFUSED="park",
    )
    code, _, err = await cdc("init", settings=settings)
    assert code == 0, err
    async with RelayProcess(
        settings | SHORT_GRACE | {"CDC_OUTBOX__TABLES": "public.outbox"}
    ) as relay:
        await relay.streaming()
        await source.insert_event("missing")
        await source.execute(
            "DO $$ BEGIN"
            " INSERT INTO second (aggregatetype, aggregateid, type)"
            " VALUES ('order', 'added', 't');"
            " INSERT INTO outbox (aggregatetype, aggregateid, type)"
            " VALUES ('a b', 'refused', 't'); END $$"
        )

        await relay.shows("walferry_parked_events", 1)
        assert await relay.stop() == UNACKNOWLEDGED

    async with RelayProcess(settings) as relay:
        (record,) = await topics.read(f"{topic}.order", 1)
        assert record.key == b"added"


async def test_thousands_of_parked_events_fit_a_topic_with_default_limits(
    source_of: Callable[..., Awaitable[Source]], kafka: Any, topics: Topics, topic: str
) -> None:
    """The topic accepts 1 MB per batch, less than the requests and answers need."""
    source = await source_of("18")
    await source.create_outbox()
    await topics.create(f"{topic}x")
    await topics.create(f"{topic}.parked", configs={"cleanup.policy": "compact"})
    settings = environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_KAFKA__PARKED_TOPIC=f"{topic}.parked",
        CDC_OUTBOX__TOPIC=f"{topic}{{aggregatetype}}",
        CDC_ON_REFUSED="park",
    )
    await source.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
        " SELECT CASE n WHEN 1 THEN ' ' ELSE 'x' END, 'k', 't', 'null'"
        " FROM generate_series(1, 20000) n"
    )
    async with RelayProcess(settings) as relay:
        await relay.streaming()

        await relay.shows("walferry_parked_events", 20_000)
        code, out, err = await cdc(
            "parked", "retry", "--all", "--json", settings=settings
        )
        assert (code, len(json.loads(out)["left"])) == (5, 20_000), err
        code, out, err = await cdc(
            "parked", "discard", "--all", "--yes", settings=settings
        )
        assert (code, out) == (0, "1 event discarded\n"), err
        # The events that only waited for that one are valid.
        await relay.shows("walferry_parked_events", 0)
        assert await relay.stop() == 0
