"""The commands, consumers, policy and remedies of docs/sqs.md work as printed."""

import asyncio
import json
import re
import sys
from pathlib import Path

import pytest

from cdc.sinks.sns.settings import SnsSettings
from cdc.sinks.sns.sink import SnsSink
from tests.integration.sinks.aws.events import deliver, event
from tests.relays.harness import Relay
from tests.services.broker_examples import broker_example
from tests.waiting import eventually
from walferry import Inbox

pytestmark = [pytest.mark.postgres, pytest.mark.aws]

MANUAL = (Path(__file__).parents[4] / "docs" / "sqs.md").read_text()
COMMANDS, _, _, POLICY = re.findall(r"(?s)```\w+\n(.*?)```", MANUAL)
CONSUMER, LAMBDA = broker_example("from_sqs"), broker_example("on_lambda")
EMIT = """INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
          VALUES (%s, '1', 'OrderPlaced', '{"total": 7}')"""
INVOICED = "SELECT sum(total) FROM invoice"


@pytest.fixture
async def shop(source_of, monkeypatch):
    source = await source_of()
    await source.execute(f"CREATE TABLE invoice (total int); {Inbox.create_table()}")
    monkeypatch.setenv("DATABASE_URL", source.dsn)
    return source


@pytest.fixture
def relay(shop, environment, gateway):
    own = {"CDC_SINK": "sqs", "CDC_SQS__ENDPOINT_URL": gateway.url}
    return Relay(source=shop, overrides=environment | own)


async def test_first_event_reaches_the_consumer(relay, shop, gateway):
    relay.overrides |= dict(re.findall(r"export (\w+)=(.*)", COMMANDS))
    init, check, _ = re.findall(r"cdc .*", COMMANDS)
    await relay.follow(init)
    gateway.actions.clear()
    await relay.follow(init)
    await relay.follow(check)

    consumer = await asyncio.create_subprocess_exec(sys.executable, "-c", CONSUMER)
    try:
        async with relay.process():
            await shop.execute(EMIT, "order")
            assert await eventually(lambda: shop.value(INVOICED), 60) == 7
    finally:
        consumer.kill()
        await consumer.wait()

    needed = {f"sqs:{action.removesuffix('Batch')}" for action in gateway.actions}
    assert needed == set(json.loads(POLICY)["Statement"][0]["Action"])


async def test_missing_queue_waits_alone_and_a_replay_is_delivered(
    relay, shop, new_queue, topic
):
    present = new_queue(f"outbox-event-{topic}.fifo")
    await relay.succeeds("init")
    await shop.execute(EMIT, f"{topic}.late")
    await shop.execute(EMIT, topic)
    code, report, _ = await relay.cdc("check")
    assert code
    assert f"outbox-event-{topic}-late.fifo" in report

    async with relay.process() as running:
        (first,) = await eventually(present.ids, 60)
        await relay.follow((await running.logged(event="delivery_delayed"))["remedy"])
        await running.shows("walferry_events_published_total", 2)
        assert await running.stop() == 0
    await relay.succeeds("replay", "--since", "2020-01-01T00:00:00Z", "--yes")

    assert await present.ids() == [first, first]


async def test_check_warns_about_a_standard_queue(relay, topic):
    relay.overrides["CDC_SQS__QUEUE"] = topic
    await relay.succeeds("init", "--queue", topic)

    assert "sqs.order" in await relay.succeeds("check", "--json")


@pytest.mark.parametrize("trigger", ["raw", "envelope", "sns"])
async def test_lambda_applies_an_event_once(
    shop, moto, new_subscription, topic, trigger
):
    arn, queue = new_subscription(
        topic, RawMessageDelivery=json.dumps(trigger == "raw")
    )
    async with SnsSink(SnsSettings(topic=arn, endpoint_url=moto.url), "r") as sink:
        placed = event(value=b'{"total": 7}', kind=b"OrderPlaced")
        await deliver(sink, placed, event(b"other", kind=b"OrderShipped"))
    await queue.messages()
    records = [lambda_record(message, trigger) for message in queue.raw]
    assert len(records) == 2
    function = {}
    exec(LAMBDA, function)  # noqa: S102 - our own manual

    function["handler"]({"Records": records * 2}, None)

    assert await shop.value(INVOICED) == 7
    assert await shop.value("SELECT count(*) FROM walferry_inbox_failed") == 0


def lambda_record(message, trigger):
    if trigger == "sns":
        return {"EventSource": "aws:sns", "Sns": json.loads(message["Body"])}
    return {
        "eventSource": "aws:sqs",
        "body": message["Body"],
        "messageAttributes": {
            name: {"dataType": "String", "stringValue": value["StringValue"]}
            for name, value in message.get("MessageAttributes", {}).items()
        },
    }
