"""What arrives in SQS and SNS, and what happens when they fail."""

import json
import uuid
from contextlib import closing

import pytest
from structlog.testing import capture_logs

from cdc.errors import RecordRefused, SettingsError, SinkUnavailable, StreamLost
from cdc.outbox.event import batch_of
from cdc.settings.loading import validated
from cdc.sinks.sns.settings import SnsSettings
from cdc.sinks.sns.sink import SnsSink
from cdc.sinks.sqs.settings import SqsSettings
from cdc.sinks.sqs.sink import SqsSink
from cdc.wiring import sink_of
from tests.integration.sinks.aws.events import deliver, event, sqs_sink
from tests.servers.aws import LOST, OMITTED, PARTIAL
from tests.waiting import eventually

pytestmark = pytest.mark.aws

AWKWARD = [
    event(None, None),
    event(b"", b""),
    event(b"\xff\0", bytes(range(256))),
    event("a b é".encode() * 50, "<é&😀>\r\n".encode()),
    event(headers=[(f"h{number}", b"1") for number in range(30)]),
    event(headers=[("AWS.x", b"1"), ("a b", b'"'), ("none", None), ("empty", b"")]),
]


def contents(items):
    return {(got.topic, got.key, got.value, frozenset(got.headers)) for got in items}


@pytest.mark.parametrize("suffix", ["", ".fifo"])
async def test_any_event_arrives_in_sqs(gateway, new_queue, topic, suffix):
    queue = new_queue(topic + suffix)

    async with sqs_sink(gateway, queue.url) as sink:
        await deliver(sink, *AWKWARD)

    assert contents(await queue.messages()) == contents(AWKWARD)


@pytest.mark.parametrize(("suffix", "raw"), [("", "true"), (".fifo", "false")])
async def test_any_event_passes_an_sns_filter_on_its_type_and_topic(
    moto, new_subscription, topic, suffix, raw
):
    policy = json.dumps({"cdc.topic": ["orders"], "type": ["Placed"]})
    arn, queue = new_subscription(
        topic + suffix, RawMessageDelivery=raw, FilterPolicy=policy
    )

    async with SnsSink(SnsSettings(topic=arn, endpoint_url=moto.url), "r") as sink:
        await deliver(sink, event(topic="users"), event(kind=b"Paid"), *AWKWARD)

    assert contents(await queue.messages()) == contents(AWKWARD)


async def test_partial_failures_and_lost_responses_keep_order_without_duplicates(
    gateway, queue
):
    events = [event(b"%d" % (at // 6), topic=f"t{at % 2}") for at in range(120)]
    gateway.faults.extend([PARTIAL, LOST, None, PARTIAL, "RequestThrottled"] * 2)

    async with sqs_sink(gateway, queue.name, max_attempts=1) as sink:
        await deliver(sink, *events)

    arrived = sorted(await queue.messages(), key=lambda message: int(message.key))
    assert [got.header("id") for got in arrived] == [sent.event_id for sent in events]
    assert not gateway.faults
    assert max(gateway.batches) == 10


@pytest.mark.parametrize(
    "code", ["RequestThrottled", "ExpiredToken", "AccessDenied", "KmsDisabled", "New"]
)
async def test_event_waits_while_others_succeed(gateway, queue, code):
    refused = []

    def refuse(_headers, parameters):
        if "unlucky" in str(parameters):
            refused.append(code)
            return code
        return None

    async def has_failed_often():
        await deliver(sink, event())
        return len(refused) > 3 and code in str(sink.troubles)

    gateway.refuse, waiting = refuse, event(b"unlucky")
    async with sqs_sink(gateway, queue.name, max_attempts=1) as sink:
        delivery = await sink.publish(batch_of([waiting]))
        await eventually(has_failed_often)
        gateway.refuse = lambda *_: None
        await delivery

    assert waiting.event_id in await queue.ids()


async def test_entry_that_fails_its_whole_request_holds_up_no_other(gateway, queue):
    gateway.refuse = lambda _, sent: "InvalidParameter" * ("poison" in str(sent))
    bad, good = event(b"poison"), [event(None) for _ in range(5)]

    async with sqs_sink(gateway, queue.name, max_attempts=0) as sink:
        await sink.publish(batch_of([bad]))
        await deliver(sink, *good)

    assert sorted(await queue.ids()) == sorted(sent.event_id for sent in good)


async def test_large_events_are_split_into_requests_that_fit(gateway, queue):
    async with sqs_sink(gateway, queue.name) as sink:
        await deliver(sink, *[event(None, b"x" * 110_000) for _ in range(10)])

    assert gateway.batches == [2] * 5


async def test_own_size_limit_of_a_queue_counts_the_headers(gateway, queue):
    gateway.size_limit = 1024
    large = event(headers=[("note", b"x" * 1024)])

    async with sqs_sink(gateway, queue.name) as sink:
        with pytest.raises(RecordRefused, match="1024"):
            await deliver(sink, large)
    gateway.size_limit = 2048
    async with sink:
        await deliver(sink, large)

    assert [got.header("note") for got in await queue.messages()] == ["x" * 1024]


async def test_replaced_relay_sends_no_queued_batch(gateway, queue):
    def require_lock():
        if gateway.batches:
            raise StreamLost

    async with sqs_sink(gateway, "{topic}.fifo", concurrency=1) as sink:
        sink.before_send = require_lock
        events = [event(None, b"x" * 200_000, queue.name) for _ in range(3)]
        with pytest.raises(StreamLost):
            await deliver(sink, *events)

    assert gateway.batches == [1]


async def test_silent_endpoint_is_an_outage(gateway, proxy):
    way = await proxy("127.0.0.1", gateway.port)
    way.stall()
    settings = SqsSettings(endpoint_url=f"http://{way.address}", timeout_s=1)

    with pytest.raises(SinkUnavailable):
        await SqsSink(settings, "r").connect()


def task(queue, size=0, **transport):
    header = {"exchange": "", "routing_key": "q", "sqs": {"queue": queue, **transport}}
    headers = [("amqp.message", json.dumps(header).encode())]
    return event(uuid.uuid4().bytes, b'"[%b]"' % (b"1" * size), headers=headers)


async def test_missing_celery_queue_holds_up_no_other(gateway, queue, topic):
    async with sqs_sink(gateway, "unused") as sink:
        await sink.publish(batch_of([task(f"{topic}-late") for _ in range(2000)]))
        await eventually(lambda: f"{topic}-late" in str(sink.troubles))
        await deliver(sink, task(queue.name))

    assert len(await queue.messages()) == 1


async def test_tasks_of_a_message_group_stay_in_order(gateway, queue):
    tasks = [task(queue.name, group_id="g", base64=False) for _ in range(6)]
    gateway.faults.append(PARTIAL)

    async with sqs_sink(gateway, "unused") as sink:
        await deliver(sink, *tasks)

    tags = [got.json()["properties"]["delivery_tag"] for got in await queue.messages()]
    assert tags == [sent.event_id for sent in tasks]


async def test_entry_that_the_response_omits_is_sent_again(gateway, queue):
    events = [event(None) for _ in range(3)]
    gateway.faults.append(OMITTED)

    async with sqs_sink(gateway, queue.name) as sink:
        await deliver(sink, *events)

    assert sorted(await queue.ids()) == sorted(sent.event_id for sent in events)


@pytest.mark.parametrize("suffix", ["", ".fifo"])
async def test_oversized_task_waits_alone_until_the_limit_is_raised(
    gateway, new_queue, topic, suffix
):
    queue, gateway.size_limit = new_queue(topic + suffix), 256 << 10

    async with sqs_sink(gateway, "unused", max_attempts=1) as sink:
        large = await sink.publish(batch_of([task(queue.name, 160_000)]))
        await eventually(lambda: sink.troubles)
        await deliver(sink, task(queue.name))
        assert len(await queue.messages()) == 1

        gateway.size_limit = 1 << 20
        await large

    assert len(await queue.messages()) == 2


async def test_large_task_that_fits_keeps_its_place_in_a_fifo_queue(gateway, queue):
    tasks = [task(queue.name, size, base64=False) for size in (300_000, 0)]
    gateway.faults.append(PARTIAL)

    async with sqs_sink(gateway, "unused", concurrency=1) as sink:
        await deliver(sink, *tasks)

    tags = [got.json()["properties"]["delivery_tag"] for got in await queue.messages()]
    assert tags == [sent.event_id for sent in tasks]


async def test_missing_celery_queue_is_left_to_a_worker(gateway, topic):
    async with sqs_sink(gateway, "unused") as sink:
        await sink.publish(batch_of([task(topic)]))
        (trouble,) = await eventually(lambda: sink.troubles)

    assert "cdc init" not in trouble.remedy


@pytest.mark.parametrize(
    ("name", "settings", "seconds"),
    [
        ("outbox-event-{}.fifo", {}, 30),
        ("{}.fifo", {"CDC_OUTBOX__TOPIC": "{aggregatetype}"}, 30),
        ("{}.fifo", {}, 1800),
        ("{}", {}, 1800),
    ],
)
async def test_queue_that_gets_no_events_has_celerys_visibility_timeout(
    gateway, elasticmq, topic, name, settings, seconds
):
    name = name.format(topic)
    settings = settings | {
        "CDC_POSTGRES__DSN": "host=/unused",
        "CDC_SINK": "sqs",
        "CDC_SQS__ENDPOINT_URL": gateway.url,
    }

    (said,) = await sink_of(validated(settings)).make_queue(name)

    with closing(elasticmq.client("sqs")) as sqs:
        url = sqs.get_queue_url(QueueName=name)["QueueUrl"]
        found = sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])
    assert found["Attributes"]["VisibilityTimeout"] == str(seconds)
    assert f" {seconds} s" in said


@pytest.mark.parametrize(
    ("name", "own"), [("elasticmq", "000000000000"), ("moto", "123456789012")]
)
async def test_queue_is_created_only_in_the_account_that_it_names(
    request, topic, name, own
):
    """Only moto has STS."""
    server = request.getfixturevalue(name)
    sink = sqs_sink(server, "unused")

    with closing(server.client("sqs")) as sqs:
        with pytest.raises(SettingsError, match=own):
            await sink.make_queue(f"arn:aws:sqs:us-east-1:999999999999:{topic}")
        assert not sqs.list_queues(QueueNamePrefix=topic).get("QueueUrls")

        await sink.make_queue(f"arn:aws:sqs:us-east-1:{own}:{topic}")
        assert sqs.list_queues(QueueNamePrefix=topic)["QueueUrls"]


async def test_named_header_passes_a_filter_and_a_displaced_one_is_logged_once(
    moto, new_subscription, topic
):
    policy = json.dumps({"h5": ["1"]})
    arn, queue = new_subscription(topic, RawMessageDelivery="true", FilterPolicy=policy)
    headers = [("baggage", b"a=b"), *((f"h{number}", b"1") for number in range(6))]
    events = [event(headers=headers) for _ in range(2)]
    settings = SnsSettings(topic=arn, endpoint_url=moto.url, attributes="type, h5")

    with capture_logs() as logs:
        async with SnsSink(settings, "r") as sink:
            await deliver(sink, *events)

    assert contents(await queue.messages()) == contents(events)
    (warning,) = [line for line in logs if line["event"] == "header_not_filterable"]
    assert "'h4'" in warning["reason"]
