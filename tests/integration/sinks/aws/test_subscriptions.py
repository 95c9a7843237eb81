"""Events wait while their SNS topic has no subscriber."""

import asyncio
from contextlib import asynccontextmanager, closing

import aiohttp
import pytest
from aiohttp import web

from cdc.demo.queues import create_queue, subscribe
from cdc.outbox.event import batch_of
from cdc.sinks.sns import subscriptions
from cdc.sinks.sns.settings import SnsSettings
from cdc.sinks.sns.sink import SnsSink
from tests.integration.sinks.aws.events import deliver, event
from tests.servers.aws import QueueReader
from tests.waiting import eventually

pytestmark = pytest.mark.aws

DENIED = (
    "<ErrorResponse><Error><Code>AuthorizationError</Code><Message>no</Message></Error>"
    "</ErrorResponse>"
)
LIST, COUNT = "ListSubscriptionsByTopic", "GetTopicAttributes"


@asynccontextmanager
async def gateway_to(moto, denied=(), replacing=("", "")):
    """Yield an endpoint that denies some actions, and edits the other responses."""

    async def handle(request):
        body = await request.read()
        if any(f"Action={action}".encode() in body for action in denied):
            return web.Response(status=403, text=DENIED)
        async with session.post(moto.url, data=body, headers=request.headers) as answer:
            text = (await answer.text()).replace(*replacing)
            return web.Response(status=answer.status, text=text)

    runner = web.ServerRunner(web.Server(handle))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        async with aiohttp.ClientSession() as session:
            yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


def sink_to(arn, url):
    return SnsSink(SnsSettings(topic=arn, endpoint_url=url), "r")


async def waiting(sink):
    """Publish an event that must wait; return its delivery."""
    delivery = await sink.publish(batch_of([event()]))
    (trouble,) = await eventually(lambda: sink.troubles, 30)
    assert "subscription" in trouble
    return delivery


async def test_events_wait_for_the_first_subscriber_and_after_the_last(
    moto, topic, monkeypatch
):
    monkeypatch.setattr(subscriptions, "RECHECK_S", 0)
    with closing(moto.client("sns")) as sns, closing(moto.client("sqs")) as sqs:
        arn, url = sns.create_topic(Name=topic)["TopicArn"], create_queue(sqs, topic)
        async with sink_to(arn, moto.url) as sink:
            delivery = await waiting(sink)
            subscribe(sns, sqs, url)
            await asyncio.wait_for(delivery, 60)
            assert len(await QueueReader(sqs, url).ids()) == 1

            (one,) = sns.list_subscriptions_by_topic(TopicArn=arn)["Subscriptions"]
            sns.unsubscribe(SubscriptionArn=one["SubscriptionArn"])
            await waiting(sink)


@pytest.mark.slow
async def test_unconfirmed_subscription_does_not_count(moto, new_subscription, topic):
    arn, _ = new_subscription(topic)
    pending = "<SubscriptionArn>", "<SubscriptionArn>PendingConfirmation"

    async with gateway_to(moto, replacing=pending) as url, sink_to(arn, url) as sink:
        await waiting(sink)


@pytest.mark.slow
async def test_count_is_trusted_if_the_list_is_denied(moto, new_subscription, topic):
    arn, queue = new_subscription(topic)  # the emulator's count stays at 0
    zero = "SubscriptionsConfirmed</key><value>0"

    async with gateway_to(moto, [LIST]) as url, sink_to(arn, url) as sink:
        await waiting(sink)
    async with (
        gateway_to(moto, [LIST], (zero, zero.replace("0", "1"))) as url,
        sink_to(arn, url) as sink,
    ):
        await deliver(sink, event())

    assert len(await queue.ids()) == 1


async def test_permission_to_publish_suffices(moto, new_subscription, topic):
    arn, queue = new_subscription(topic)

    async with gateway_to(moto, [LIST, COUNT]) as url, sink_to(arn, url) as sink:
        await deliver(sink, event())

    assert len(await queue.ids()) == 1
