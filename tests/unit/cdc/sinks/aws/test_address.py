"""Queues and topics, as people copy them from AWS. Nothing here connects."""

import pytest

from cdc.errors import SettingsError
from cdc.settings.loading import validated
from cdc.sinks.aws.address import Route, is_aws, parse_address
from cdc.sinks.sqs.settings import SqsSettings


@pytest.mark.parametrize(
    ("queue", "region", "endpoint"),
    [
        (" q.fifo\n", "", None),
        ("arn:aws-cn:sqs:cn-north-1:123:q.fifo", "cn-north-1", None),
        ("https://sqs.eu-west-1.amazonaws.com/123/q.fifo", "eu-west-1", None),
        ("https://eu-west-1.queue.amazonaws.com/123/q.fifo", "eu-west-1", None),
        ("https://queue.amazonaws.com/123/q.fifo", "us-east-1", None),
        ("http://localhost:9324/queue/q.fifo", "", "http://localhost:9324"),
    ],
)
def test_queue_may_name_its_region_or_server(queue, region, endpoint):
    settings = SqsSettings(queue=queue)

    address = settings.route.address_of("any")

    assert (address.name, address.is_fifo, address.region) == ("q.fifo", True, region)
    assert settings.endpoint == endpoint


@pytest.mark.parametrize(
    ("template", "topic", "text"),
    [
        ("{topic}.fifo", "outbox.event.order", "outbox-event-order.fifo"),
        ("{topic}.fifo", "orders.fifo", "orders.fifo"),
        ("{topic}", "orders.fifo", "orders.fifo"),
        ("{topic}", "http://a/1/é", "http---a-1--"),
    ],
)
def test_topic_becomes_only_a_name(template, topic, text):
    assert Route("sqs", template).address_of(topic).text == text


def test_topic_must_give_a_legal_name():
    check = Route("sqs", "a{topic}.fifo").check_topic

    assert [bool(check("x" * length)) for length in (0, 74, 75)] == [True, False, True]


@pytest.mark.parametrize(
    ("name", "value", "cause"),
    [
        ("CDC_SQS__QUEUE", "shop.orders", "letters"),
        ("CDC_SQS__QUEUE", "{aggregatetype}", "CDC_OUTBOX__TOPIC"),
        ("CDC_SQS__QUEUE", "http://{topic}/1/q", "in the name"),
        ("CDC_SQS__QUEUE", "arn:aws:sns:eu-west-1:1:q", "queue's"),
        ("CDC_SNS__TOPIC", "orders", "ARN"),
        ("CDC_SQS__REGION", "EU (Ireland)", "eu-west-1"),
        ("CDC_SQS__ENDPOINT_URL", "localhost:9324", "http://"),
        ("CDC_SQS__ACCESS_KEY_ID", "key", "SECRET_ACCESS_KEY"),
    ],
)
def test_invalid_setting_is_explained(name, value, cause):
    with pytest.raises(SettingsError, match=cause):
        validated({"CDC_POSTGRES__DSN": "dbname=shop", name: value})


@pytest.mark.parametrize(
    ("queue", "topic", "reached", "other"),
    [
        ("arn:aws:sqs:eu-west-1:1:a-{topic}.fifo", "{type}", "a-b.fifo", "a-celery"),
        ("{topic}.fifo", "outbox.event.{type}", "outbox-event-b.fifo", "celery.fifo"),
        ("{topic}", "orders.fifo", "orders.fifo", "orders"),
        ("orders.fifo", "{type}", "orders.fifo", "celery.fifo"),
    ],
)
def test_route_reaches_only_names_that_fit_both_templates(queue, topic, reached, other):
    route = Route("sqs", queue)

    assert route.may_reach(parse_address("sqs", reached), topic)
    assert not route.may_reach(parse_address("sqs", other), topic)


def test_compatible_server_is_not_aws():
    assert is_aws("https://sqs.eu-west-1.amazonaws.com")
    assert not is_aws("http://127.0.0.1:9324")
