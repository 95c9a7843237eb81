"""The inbox reads each spelling of an SQS or SNS message."""

import json
from types import SimpleNamespace

import pytest

from walferry import UsageError
from walferry.inbox.message import event_id, read

TEXTS = {"id": "e", "cdc.topic": "orders", "cdc.key": "k", "cdc.encoding": "empty"}


def attributes(member, data):
    return {name: {member: text} for name, text in TEXTS.items()} | {"data": data}


BOTO3 = attributes("StringValue", {"BinaryValue": b"\xff"})
LAMBDA = attributes("stringValue", {"binaryValue": "/w==", "stringValue": None})
SNS = {
    "TopicArn": "arn",
    "Message": "null",
    "MessageAttributes": attributes("Value", {"Type": "Binary", "Value": "/w=="}),
}


@pytest.mark.parametrize(
    "message",
    [
        {"Body": "null", "ReceiptHandle": "r", "MessageAttributes": BOTO3},
        {"Body": json.dumps(SNS), "ReceiptHandle": "r"},
        {"body": "null", "receiptHandle": "r", "messageAttributes": LAMBDA},
        {"body": json.dumps(SNS), "eventSource": "aws:sqs", "messageAttributes": {}},
        {"Sns": SNS},
        SimpleNamespace(
            body="null", receipt_handle="r", message_id="m", message_attributes=BOTO3
        ),
    ],
)
def test_every_form_gives_the_same_event(message):
    got = read(message)

    assert (got.topic, got.key, got.value) == ("orders", b"k", b"")
    assert got.headers == (("id", b"e"), ("data", b"\xff"))
    assert got.ordered_by == "orders k"


@pytest.mark.parametrize("body", ["{}", "text"])
def test_message_without_attributes_names_the_missing_argument(body):
    with pytest.raises(UsageError, match="MessageAttributeNames"):
        event_id(read({"Body": body, "ReceiptHandle": "r"}))


def test_whole_lambda_event_is_refused():
    with pytest.raises(UsageError, match="Records"):
        read({"Records": [{"Sns": SNS}]})
