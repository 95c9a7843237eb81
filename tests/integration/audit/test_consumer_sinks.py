"""A consumer's audit with Kafka, HTTP and SNS. ``tests/histories`` has the others."""

import asyncio
from contextlib import closing

import psycopg
import pytest

from cdc.demo.queues import create_queue, subscribe
from cdc.local import LocalSns
from cdc.local.aws import aws_environment
from tests.integration.audit.billing import Consumer, write
from tests.integration.audit.stage import FINDINGS, counted, run_as_printed
from tests.integration.audit.test_kafka import KafkaRelay
from tests.relays.harness import Relay
from tests.servers.aws import QueueReader
from tests.servers.receiver import Receiver
from tests.waiting import eventually
from walferry import Inbox
from walferry.webhook import read_request

pytestmark = pytest.mark.postgres

SECRET = "whsec_" + "A" * 44


@pytest.mark.kafka
async def test_replay_leaves_out_a_compacted_topic(source_of, kafka, topic, topics):
    source = await source_of("18", "pgoutput")
    shop = KafkaRelay(source=source, servers=kafka.bootstrap_servers, prefix=topic)
    await topics.create(f"{topic}.order")
    await topics.configure(
        await topics.create(f"{topic}.price"), cleanup_policy="compact"
    )
    await run_as_printed(shop, "cdc init --yes")
    billing = await Consumer(shop).begin()
    applied, order = await write(source, 2)
    await write(source, aggregate="price")
    await billing.apply(applied)

    async with shop.process() as relay:
        await relay.streaming()
        await shop.caught_up()
        report = await billing.audit(code=FINDINGS)

    assert (report["violations"], report["replay"]) == (2, [f"cdc replay --id {order}"])
    (problem,) = report["not_replayed"]
    assert f"{topic}.price" in problem["reason"]


async def test_event_that_a_receiver_drops_is_found_and_replayed(source_of):
    source, dropped = await source_of("18", "pgoutput"), []

    def take(message):
        with psycopg.connect(source.dsn) as connection:
            Inbox("billing").take(connection, message)

    async def respond(seen):
        message = read_request(seen.headers, seen.body, secrets=SECRET)
        if dropped:
            await asyncio.to_thread(take, message)
        else:
            dropped.append(message.id)

    async def has_found_it():
        report = await billing.audit(code=FINDINGS)
        return counted(report) == {"applied": 2, "not_recorded": 1} and report

    async with Receiver().listening() as receiver:
        receiver.respond = respond
        overrides = {
            "CDC_SINK": "http",
            "CDC_HTTP_SINK__URL": receiver.url,
            "CDC_HTTP_SINK__SIGNING_SECRETS": SECRET,
            "CDC_STATUS_INTERVAL_S": "0.2",
        }
        shop = Relay(source=source, overrides=overrides)
        await run_as_printed(shop, "cdc init --yes")
        billing = await Consumer(shop).begin()
        await write(source, 3)
        async with shop.process():
            report = await eventually(has_found_it, 60)
        await run_as_printed(shop, *report["replay"])

    assert report["ids"]["not_recorded"] == dropped
    assert (await billing.audit())["result"] == "clean"


@pytest.mark.aws
@pytest.mark.slow
async def test_event_from_before_a_subscription_is_found(source_of, topic, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    source = await source_of("18", "pgoutput")

    with (
        LocalSns() as moto,
        closing(moto.client("sns")) as sns,
        closing(moto.client("sqs")) as sqs,
    ):
        overrides = aws_environment(moto.url) | {
            "CDC_SINK": "sns",
            "CDC_SNS__TOPIC": sns.create_topic(Name=topic)["TopicArn"],
            "CDC_STATUS_INTERVAL_S": "0.2",
        }
        sns.subscribe(  # otherwise the event would wait
            TopicArn=overrides["CDC_SNS__TOPIC"],
            Protocol="sqs",
            Endpoint=sqs.get_queue_attributes(
                QueueUrl=create_queue(sqs, f"{topic}-other"),
                AttributeNames=["QueueArn"],
            )["Attributes"]["QueueArn"],
        )
        shop = Relay(source=source, overrides=overrides)
        await run_as_printed(shop, "cdc init --yes")
        billing = await Consumer(shop).begin()
        async with shop.process():
            missed = await write(source)
            await eventually(lambda: billing.audit(code=FINDINGS), 60)
            url = create_queue(sqs, topic)
            subscribe(sns, sqs, url)
            await write(source)
            await billing.apply(*await eventually(QueueReader(sqs, url).ids))
            report = await billing.audit(code=FINDINGS)

    assert counted(report) == {"applied": 1, "not_recorded": 1}
    assert report["ids"]["not_recorded"] == missed
