"""On Redis and SQS, a worker gets the application's own options and typed headers."""

import json
from datetime import date
from enum import Enum
from functools import reduce
from types import SimpleNamespace
from uuid import UUID

import pytest
from kombu.utils.json import loads

from cdc.sinks.kombu_message import TaskHeader
from walferry import UsageError
from walferry.tasks.amqp import PREBUILT_HEADER, Message, message_row
from walferry.tasks.celery_options import for_json_transport
from walferry.tasks.celery_sqs import sqs_route


def encoded(driver="redis", **properties):
    return for_json_transport("mail", Message("", "q", b"", properties), driver)


def received(message):
    header = json.loads(message_row("id", "mail", message).headers)[PREBUILT_HEADER]
    event = SimpleNamespace(
        headers=[(PREBUILT_HEADER, json.dumps(header))], value=b'""', event_id="id"
    )
    return loads(TaskHeader.of(event).envelope(event))


def nested(levels):
    return reduce(lambda inner, _: [inner], range(levels), 1)


@pytest.mark.parametrize(
    "value",
    [
        "a\0",
        "\udc00",
        b"\0",
        {"\0": 1},
        float("nan"),
        object(),
        nested(250),
        nested(9999),
    ],
    ids=["NUL", "surrogate", "bytes", "key", "NaN", "object", "deep", "very deep"],
)
def test_option_that_cannot_be_stored_is_omitted_with_a_warning(value):
    with pytest.warns(UserWarning, match="mail.*'bad'"):
        properties = received(encoded(bad=value, good=nested(99)))["properties"]

    assert "bad" not in properties
    assert properties["good"] == nested(99)


@pytest.mark.parametrize("option", [{"user_id": 7}, {"type": 7}, {"priority": 256}])
def test_amqp_property_keeps_its_rules(option):
    with pytest.raises(UsageError, match=next(iter(option))):
        received(encoded(**option))


def test_message_attributes_are_an_option_except_on_sqs():
    assert encoded("redis", message_attributes={}).options == {"message_attributes": {}}
    assert encoded("sqs", message_attributes={}).options == {}


def test_header_that_kombu_cannot_encode_is_still_sent():
    color = Enum("Color", {"RED": "red"}).RED
    headers = {"a": [color, date(2026, 1, 2), b"\0"]}

    assert received(encoded(headers=headers))["headers"] == {
        "a": ["red", date(2026, 1, 2), b"\0"]
    }


def test_uuid_keeps_its_type_except_as_a_task_id():
    uuid = UUID(int=7)

    headers = received(encoded(headers={"id": uuid, "tenant": uuid}))["headers"]

    assert headers == {"id": str(uuid), "tenant": uuid}


def test_options_count_towards_the_size_limit_of_sqs():
    broker = SimpleNamespace(transport_options={})

    assert sqs_route(broker, "mail", encoded("sqs", note="x" * 700_000), [])
    with pytest.raises(UsageError, match="1048576"):
        sqs_route(broker, "mail", encoded("sqs", note="x" * 800_000), [])
