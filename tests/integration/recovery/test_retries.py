"""``cdc recover`` and ``cdc replay`` get past the errors that the stream gets past."""

import asyncio
import json
from urllib.parse import urlsplit

import pytest
import redis

from tests.integration.sinks.kafka.test_managed_services import without
from tests.relays.harness import Relay
from tests.servers.kafka_gateway import DESCRIBE_CONFIGS, Gateway
from tests.servers.postgres import OUTBOX
from tests.servers.proxy import BOTH
from tests.servers.receiver import Receiver
from tests.servers.redis import redis_server
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

ROWS = list(range(1, 401))
INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
SELECT %s, 'k', 'Changed', jsonb_build_object('n', n, 'x', repeat('x', 10000))
  FROM generate_series(1, 400) n
"""
COMMANDS = {
    "lost_slot": ["recover"],
    "polling": ["recover", "--all"],  # its rows are from before `cdc init`
    "replay": ["replay", "--since", "1970-01-01"],
}


@pytest.fixture(params=COMMANDS)
async def prepare(request, source_of, topic):
    """Return a function that leaves 4 MB unpublished; it returns relay and command."""

    async def leave_rows(**settings):
        source = await source_of("18")
        settings |= {"CDC_OUTBOX__TOPIC": "{aggregatetype}", "CDC_BACKOFF__MAX_S": "1"}
        relay = Relay(source=source, overrides=settings)
        await source.execute(OUTBOX)
        if request.param == "lost_slot":
            await relay.succeeds("init", "--yes")
            async with relay.process() as process:
                await process.streaming()
                assert await process.stop() == 0
            await source.drop_slot()
            await source.execute(INSERT, topic)
        else:
            settings["CDC_SOURCE"] = "polling"
            await source.execute(INSERT, topic)
            await relay.succeeds("init", "--yes")
        return relay, [*COMMANDS[request.param], "--yes", "--json"]

    return leave_rows


def numbers(payloads):
    return [json.loads(payload)["n"] for payload in payloads]


async def succeeds_after_retry(relay, command, **settings):
    code, out, err = await relay.cdc(*command, **settings)
    assert code == 0, out + err
    assert '"event": "retrying"' in err
    assert json.loads(out)["published"] == len(ROWS)


async def cut_halfway(way, relay, command):
    way.delay(0.05)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(
            succeeds_after_retry(relay, command, CDC_WINDOW__BYTES="1MiB")
        )
        await eventually(lambda: sum(map(way.carried, BOTH)) > 1_500_000, 60)
        await way.drop_connections()


@pytest.mark.kafka
async def test_topic_with_an_unknown_size_limit_gets_smaller_batches(
    prepare, kafka, topics, topic
):
    await topics.create(topic, configs={"max.message.bytes": "100000"})
    async with Gateway(kafka.bootstrap_servers) as gateway:
        gateway.respond = without(DESCRIBE_CONFIGS)
        relay, command = await prepare(CDC_KAFKA__BOOTSTRAP_SERVERS=gateway.address)

        await succeeds_after_retry(relay, command)

    assert numbers(record.value for record in await topics.read_to_end(topic)) == ROWS


@pytest.mark.slow
async def test_redis_gets_each_event_once_despite_a_lost_connection(
    prepare, proxy, topic
):
    with redis_server("debian") as server, redis.from_url(server.url) as client:
        way = await proxy("127.0.0.1", urlsplit(server.url).port)
        url = f"redis://{way.address}"

        await cut_halfway(way, *await prepare(CDC_SINK="redis", CDC_REDIS__URL=url))

        assert (
            numbers(entry[b"cdc.payload"] for _, entry in client.xrange(topic)) == ROWS
        )


@pytest.mark.slow
@pytest.mark.rabbitmq
async def test_rabbitmq_gets_every_event_despite_a_lost_connection(
    prepare, proxy, rabbitmq, queues, topic
):
    await queues.create_exchange()
    await queues.create(topic)
    port = urlsplit(rabbitmq.url).port
    way = await proxy("127.0.0.1", port)
    relay, command = await prepare(
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=rabbitmq.url.replace(f":{port}", f":{way.port}"),
        CDC_RABBITMQ__EXCHANGE=queues.exchange,
    )

    await cut_halfway(way, relay, command)

    found = numbers(message.value for message in await queues.read_to_end(topic, 30))
    assert (list(dict.fromkeys(found)), found[-1]) == (ROWS, ROWS[-1])


@pytest.mark.slow
async def test_command_starts_over_if_postgres_ends_its_connections(prepare):
    async with Receiver().listening() as receiver:
        relay, command = await prepare(CDC_SINK="http", CDC_HTTP_SINK__URL=receiver.url)

        async def end_connections(_request):
            if len(receiver.requests) == 1:
                await relay.source.execute(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                    " WHERE datname = current_database() AND pid <> pg_backend_pid()"
                )

        receiver.requests.clear()
        receiver.respond = end_connections

        await succeeds_after_retry(relay, command, CDC_WINDOW__BYTES="1MiB")

    assert numbers(request.body for request in receiver.requests)[-len(ROWS) :] == ROWS
