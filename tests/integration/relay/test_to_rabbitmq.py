"""A relay to RabbitMQ as a user sets it up."""

import asyncio
import re
from typing import Any
lazy from collections.abc import Awaitable, Callable

import pytest
from pamqp import commands

from tests.relays.process import RelayProcess, cdc, environment
from tests.servers.rabbitmq import Queues, Streams
from tests.waiting import eventually
from walferry.tasks.amqp import Message, message_row
lazy from cdc.local import LocalRabbitmq
lazy from tests.servers.postgres import Source
lazy from tests.servers.proxy import Proxy

pytestmark = [pytest.mark.postgres, pytest.mark.rabbitmq]


async def test_a_row_becomes_a_message_after_init(
    rabbitmq: LocalRabbitmq, source_of: Callable[..., Awaitable[Source]], topic: str
) -> None:
    """Each missing requirement stops the start, with the command that fixes it."""
    source = await source_of()
    settings = environment(
        source,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=rabbitmq.url,
        CDC_RABBITMQ__EXCHANGE=topic,
    )

    code, made, err = await cdc("init", settings=settings)
    assert code == 0, err
    assert f"exchange {topic}" in made
    code, checked, _ = await cdc("check", settings=settings)
    assert code == 0, checked

    async with Queues(rabbitmq.url, topic) as queues:
        await queues.ask(commands.Exchange.Delete(exchange=topic))
        code, _, err = await cdc("run", settings=settings)
        assert (code, f"exchange {topic} does not exist" in err) == (3, True)
        assert re.search('"remedy": ?"cdc init', err)
        assert (await cdc("init", settings=settings))[0] == 0
        await queues.create(topic, "order.placed")

        async with RelayProcess(settings) as relay:
            await relay.streaming()
            await source.execute(
                "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
                " VALUES ('order', '1', 'placed', '{\"a\": 1}')"
            )
            (message,) = await queues.read(topic, 1)
            assert await relay.stop() == 0

    assert (message.routing_key, message.key) == ("order.placed", b"1")
    assert message.value == b'{"a": 1}'


async def test_rows_may_name_their_exchange_and_hold_a_prebuilt_message(
    rabbitmq: LocalRabbitmq, source_of: Callable[..., Awaitable[Source]], topic: str
) -> None:
    source = await source_of()
    settings = environment(
        source,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=rabbitmq.url,
        CDC_RABBITMQ__EXCHANGE=topic.replace("t", "{aggregatetype}", 1),
        CDC_RABBITMQ__ROUTING_KEY="{type}",
        CDC_OUTBOX__COLUMNS__HEADERS="headers",
        CDC_ON_REFUSED="skip",
    )
    assert (await cdc("init", settings=settings))[0] == 0
    code, checked, _ = await cdc("check", settings=settings)
    assert code == 0, checked
    properties = {"correlation_id": "c", "headers": {"retries": 0, "shadow": None}}
    message = {"exchange": "", "routing_key": topic, "properties": properties}

    async with Queues(rabbitmq.url, topic) as queues:
        await queues.create_exchange()
        await queues.create(topic, "made")
        async with RelayProcess(settings) as relay:
            await relay.streaming()
            event = await source.insert_event("t", type="made", payload=1)
            await source.insert_event(
                "t", headers={"amqp.message": message | {"exchange": 1}}
            )
            task = await source.insert_event(
                "celery", payload="[[2, 3], {}]", headers={"amqp.message": message}
            )
            by_id: dict[str, Any] = {}
            async with asyncio.timeout(60):
                # The rejected row ends a session, so unconfirmed events are
                # redelivered.
                while by_id.keys() != {event, task}:
                    found = await queues.read_to_end(topic, 30.0)
                    by_id = {one.properties.message_id: one for one in found}
            assert await relay.stop() == 0

    assert by_id[event].value == b"1"
    assert by_id[task].value == b"[[2, 3], {}]"
    assert by_id[task].properties.headers == properties["headers"]


@pytest.mark.parametrize("is_stream", [False, True], ids=["queue", "stream"])
async def test_idle_relay_reconnects_before_the_next_event(
    rabbitmq: LocalRabbitmq,
    proxy: Callable[..., Awaitable[Proxy]],
    source_of: Callable[..., Awaitable[Source]],
    topic: str,
    *,
    is_stream: bool,
) -> None:
    source = await source_of()
    url = rabbitmq.stream_url if is_stream else rabbitmq.url
    port = url.rpartition(":")[2].strip("/")
    between = await proxy("127.0.0.1", int(port))
    settings = environment(
        source,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=url.replace(port, str(between.port)),
        CDC_RABBITMQ__STREAM=str(is_stream),
        CDC_RABBITMQ__EXCHANGE=topic,
    )
    assert (await cdc("init", settings=settings))[0] == 0

    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await between.drop_connections()
        await relay.logged(event="retrying", kind="sink_unavailable")
        await relay.streaming()
        assert await relay.stop() == 0


async def test_task_waits_for_a_relay_that_supports_tasks(
    rabbitmq: LocalRabbitmq,
    kafka: Any,
    source_of: Callable[..., Awaitable[Source]],
    topic: str,
) -> None:
    """Published as an event it would be lost, since no worker reads events."""
    source = await source_of()
    to_kafka = environment(source, CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers)
    settings = environment(
        source,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=rabbitmq.url,
        CDC_RABBITMQ__EXCHANGE=topic,
    )
    assert (await cdc("init", settings=to_kafka))[0] == 0
    assert (await cdc("init", settings=settings))[0] == 0
    message = Message("", topic, b"[]", {"correlation_id": "c"})
    row = message_row("t1", "ship", message)
    await source.execute("INSERT INTO outbox VALUES (%s, %s, %s, %s, %s, %s)", *row)

    code, _, err = await cdc("run", settings=to_kafka)
    assert (code, "a relay with CDC_SINK=rabbitmq" in err) == (5, True)
    settings["CDC_OUTBOX__COLUMNS__HEADERS"] = ""
    code, _, err = await cdc("run", settings=settings)
    assert (code, "set CDC_OUTBOX__COLUMNS__HEADERS=headers" in err) == (5, True)

    del settings["CDC_OUTBOX__COLUMNS__HEADERS"]
    async with Queues(rabbitmq.url, topic) as queues:
        await queues.create(topic)
        async with RelayProcess(settings) as relay:
            await relay.streaming()
            (found,) = await queues.read(topic, 1)
            assert await relay.stop() == 0
    assert (found.value, found.properties.correlation_id) == (b"[]", "c")


async def test_task_rejected_by_a_kafka_relay_can_be_moved_to_a_rabbitmq_relay(
    rabbitmq: LocalRabbitmq,
    kafka: Any,
    source_of: Callable[..., Awaitable[Source]],
    topic: str,
) -> None:
    """Follows the procedure in docs/tasks.md."""
    source = await source_of()
    to_kafka = environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_KAFKA__PARKED_TOPIC=f"{topic}.parked",
    )
    for_tasks = environment(
        source,
        CDC_OUTBOX__TABLES="public.task_outbox",
        CDC_OUTBOX__COLUMNS__HEADERS="headers",
        CDC_SLOT__NAME=f"{source.slot}_tasks",
        CDC_SLOT__PUBLICATION="tasks",
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=rabbitmq.url,
        CDC_RABBITMQ__EXCHANGE=topic,
    )
    assert (await cdc("init", settings=to_kafka))[0] == 0
    row = message_row("t1", "ship", Message("", topic, b"[]", {}))
    await source.execute("INSERT INTO outbox VALUES (%s, %s, %s, %s, %s, %s)", *row)
    _, _, err = await cdc("run", settings=to_kafka)
    found = re.search(r"cdc (parked park) (\S+?)[\";]", err)
    assert found, err

    assert (await cdc("init", settings=for_tasks))[0] == 0
    async with Queues(rabbitmq.url, topic) as queues, RelayProcess(for_tasks) as relay:
        await queues.create(topic)
        await source.execute(
            "INSERT INTO task_outbox SELECT * FROM outbox"
            " WHERE aggregatetype = 'amqp.message'"
        )
        (message,) = await queues.read(topic, 1)
        assert message.value == b"[]"
        assert await relay.stop() == 0
    code, _, err = await cdc(*found[1].split(), found[2], settings=to_kafka)
    assert code == 0, err
    async with RelayProcess(to_kafka) as relay:
        await relay.shows("walferry_parked_events", 1)
        discard = "parked", "discard", found[2], "--yes"
        code, _, err = await cdc(*discard, settings=to_kafka)
        assert code == 0, err
        await relay.streaming()
        assert await relay.stop() == 0


async def test_stream_gets_each_row_once(
    rabbitmq: LocalRabbitmq, source_of: Callable[..., Awaitable[Source]], topic: str
) -> None:
    source = await source_of()
    settings = environment(
        source,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__STREAM="true",
        CDC_RABBITMQ__URL=rabbitmq.stream_url,
        CDC_RABBITMQ__EXCHANGE=topic,
    )
    code, made, err = await cdc("init", settings=settings)
    assert (code, f"stream {topic}" in made) == (0, True), err
    code, checked, _ = await cdc("check", settings=settings)
    assert code == 0, checked
    code, _, err = await cdc("init", "--queue", topic, settings=settings)
    assert (code, "this sink has no queues" in err) == (2, True), err

    streams = Streams(rabbitmq.url)
    events: list[str] = []

    async def has_each_once() -> bool:
        found = await streams.read_to_end(topic, 10.0)
        return [one.properties.message_id for one in found] == events

    for _ in range(3):
        async with RelayProcess(settings) as relay:
            await relay.streaming()
            assert (await relay.status())["delivery"] == "exactly_once"
            events.append(await source.insert_event())
            await eventually(has_each_once)
            # The next relay resends whatever this one had not confirmed to Postgres.
            await relay.kill()


async def test_wrong_password_fails_startup_and_is_not_shown(
    rabbitmq: LocalRabbitmq, source_of: Callable[..., Awaitable[Source]]
) -> None:
    source = await source_of()
    settings = environment(source, CDC_SINK="rabbitmq", CDC_RABBITMQ__URL=rabbitmq.url)
    assert (await cdc("init", settings=settings))[0] == 0
    url = f"amqp://guest:s3cr3t@127.0.0.1:{rabbitmq.port}"

    code, _, err = await cdc("run", settings=settings | {"CDC_RABBITMQ__URL": url})

    assert (code, "refuses the login" in err) == (3, True), err
    assert "s3cr3t" not in err


async def test_oversized_event_blocks_its_key_until_the_limit_is_raised(
    rabbitmq: LocalRabbitmq, source_of: Callable[..., Awaitable[Source]], topic: str
) -> None:
    source = await source_of()
    limit = "CDC_RABBITMQ__MAX_MESSAGE_BYTES"
    settings = environment(
        source,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=rabbitmq.url,
        CDC_RABBITMQ__EXCHANGE=topic,
        CDC_ON_REFUSED="park",
    )
    code, made, err = await cdc("init", "--queue", topic, settings=settings)
    assert code == 0, err
    assert {"table public.walferry_parked created", f"queue {topic} created"} <= {
        *made.splitlines()
    }
    code, checked, _ = await cdc("check", "--queue", topic, settings=settings)
    assert (code, f"queue {topic} has no arguments that drop events" in checked) == (
        0,
        True,
    ), checked
    before = await source.insert_event(key="k")
    large = await source.insert_event(key="k", payload="x" * 20_000)
    behind = await source.insert_event(key="k")
    other = await source.insert_event(key="other")

    async with Queues(rabbitmq.url, topic) as queues:

        async def arrived(ids: list[str]) -> bool:
            """Return whether these have come, some perhaps twice."""
            found = await queues.read_to_end(topic, 10.0)
            return [*dict.fromkeys(one.properties.message_id for one in found)] == ids

        async with RelayProcess(settings | {limit: "10000"}) as relay:
            await relay.streaming()
            await eventually(lambda: arrived([before, other]), what="others arrive")
            await relay.shows("walferry_parked_events", 2)
            assert await relay.stop() == 0
        async with RelayProcess(settings) as relay:
            await relay.streaming()
            code, out, err = await cdc("parked", "retry", "--all", settings=settings)
            assert code == 0, (out, err)
            whole = [before, other, large, behind]
            await eventually(lambda: arrived(whole), what="the parked ones arrive")
            assert await relay.stop() == 0


async def test_deleted_stream_is_still_reported_after_init(rabbitmq, source_of, topic):
    source = await source_of()
    settings = environment(
        source,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=rabbitmq.stream_url,
        CDC_RABBITMQ__EXCHANGE=topic,
        CDC_RABBITMQ__STREAM="true",
    )
    assert (await cdc("init", settings=settings))[0] == 0

    async with RelayProcess(settings) as relay, Queues(rabbitmq.url, topic) as queues:
        await relay.streaming()
        await source.insert_event()
        await relay.shows("walferry_events_published_total", 1)
        await queues.ask(commands.Queue.Delete(queue=topic))
        await relay.logged(event="topic_lost")
        assert await relay.exited() == 3
    assert (await cdc("init", settings=settings))[0] == 0

    _, status, _ = await cdc("status", "--json", settings=settings)
    assert f"stream {topic} was found" in status
    assert "cdc replay --since" in status


@pytest.mark.parametrize("is_stream", [False, True], ids=["queue", "stream"])
async def test_queue_or_stream_deleted_between_two_runs_is_recorded_at_once(
    rabbitmq, source_of, topic, is_stream
):
    source = await source_of()
    settings = environment(
        source,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=rabbitmq.stream_url if is_stream else rabbitmq.url,
        CDC_RABBITMQ__EXCHANGE=topic,
        CDC_RABBITMQ__STREAM=str(is_stream),
    )
    init = ("init",) if is_stream else ("init", "--queue", topic)
    assert (await cdc(*init, settings=settings))[0] == 0
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await source.insert_event()
        await relay.shows("walferry_events_published_total", 1)
        assert await relay.stop() == 0
    async with Queues(rabbitmq.url, topic) as queues:
        await queues.ask(commands.Queue.Delete(queue=topic))
    if is_stream:
        assert (await cdc(*init, settings=settings))[0] == 0
    else:
        await source.insert_event()

    async def is_reported():
        _, status, _ = await cdc("status", "--json", settings=settings)
        return "was found missing or replaced" in status

    async with RelayProcess(settings) as relay:
        await relay.logged(event="topic_lost")
        await eventually(is_reported, 60, what="cdc status reports the loss")
        await relay.kill()
    assert await is_reported()
