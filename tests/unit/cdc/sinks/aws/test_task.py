"""A task's row decides its queue and its SQS parameters."""

import base64
import json

import pytest

from cdc.outbox import Event
from cdc.sinks.sqs.task import task_of


def row(sqs, *headers):
    header = json.dumps({"exchange": "", "routing_key": "q", "sqs": sqs}).encode()
    return Event("1", "t", b"k", b'"[]"', [("amqp.message", header), *headers], 0, 0, 0)


def message(event):
    return task_of(event).message(event, "relay")


def test_ordinary_event_is_no_task():
    assert task_of(row(None)._replace(headers=[])) is None


@pytest.mark.parametrize(
    "sqs", [None, {"queue": "a b"}, {"queue": "q", "region": "a/"}]
)
def test_unusable_row_is_refused(sqs):
    with pytest.raises(ValueError, match=r"broker|queue|region"):
        task_of(row(sqs))


def test_body_is_base64_unless_the_service_has_disabled_that():
    plain = message(row({"queue": "q", "base64": False}))

    assert base64.b64decode(message(row({"queue": "q"})).body).decode() == plain.body
    assert plain.parameters == {}


def test_own_deduplication_id_does_not_absorb_a_replay():
    sqs = {"queue": "q.fifo", "deduplication_id": "d", "delay_s": 5}

    first, replayed = message(row(sqs)), message(row(sqs, ("cdc.replay", b"1")))

    assert first.parameters == {
        "MessageGroupId": "default",
        "MessageDeduplicationId": "d",
    }
    assert replayed.parameters["MessageDeduplicationId"] != "d"


def test_delay_and_attributes_are_passed_on_and_counted():
    text = {"DataType": "String", "StringValue": "é"}
    data = {"DataType": "Binary", "BinaryValue": "/w=="}

    sent = message(
        row({"queue": "q", "delay_s": 5, "attributes": {"a": text, "b": data}})
    )

    attributes = {"a": text, "b": data | {"BinaryValue": b"\xff"}}
    assert sent.parameters == {"DelaySeconds": 5, "MessageAttributes": attributes}
    assert sent.size_bytes == len(sent.body) + 9 + 8
