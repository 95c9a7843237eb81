import json
from typing import Any

import pytest

from walferry import UsageError
from walferry.tasks.amqp import Message, message_row


def header(message: Message) -> Any:
    row = message_row("t1", "shop.tasks.ship", message)
    return json.loads(row.headers or "")["amqp.message"]


def test_row_describes_the_whole_message() -> None:
    message = Message(
        "", "celery", b'[["\xc3\xbc"]]', {"priority": 0, "reply_to": None}
    )

    row = message_row("t1", "shop.tasks.ship", message)

    assert (row.aggregatetype, row.aggregateid) == ("amqp.message", "t1")
    assert (row.type, row.payload) == ("shop.tasks.ship", '"[[\\"ü\\"]]"')
    assert row.id != "t1"
    assert header(message) == {
        "exchange": "",
        "routing_key": "celery",
        "mandatory": True,
        "body": "text",
        "properties": {"priority": 0},
    }


@pytest.mark.parametrize(
    ("body", "payload"), [(b"\x80", '"gA=="'), (b"a\0b", '"YQBi"')]
)
def test_binary_body_is_base64_encoded(body: bytes, payload: str) -> None:
    message = Message("", "celery", body, {}, is_mandatory=False)

    assert message_row("t1", "ship", message).payload == payload
    assert header(message)["body"] == "base64"
    assert header(message)["mandatory"] is False


def test_type_is_reduced_to_characters_valid_in_a_topic_name() -> None:
    row = message_row("t1", "shop: ship it!", Message("", "q", b"", {}))
    assert row.type == "shop__ship_it_"


def test_user_id_property_is_rejected() -> None:
    with pytest.raises(UsageError, match="omit it"):
        header(Message("", "q", b"", {"user_id": "guest"}))


@pytest.mark.parametrize(
    ("properties", "problem"),
    [
        ({"priority": 300}, "priority must be from 0 to 255, not"),
        ({"priority": 1.0}, "priority must be from 0 to 255, not"),
        ({"correlation_id": "x" * 256}, "correlation_id must be a string"),
        ({"correlation_id": 4711}, "correlation_id must be a string"),
        ({"expiration": "-1000"}, "expiration must be from 0"),
        ({"expiration": "4294967296"}, "expiration must be from 0"),
        ({"timestamp": 1.5}, "timestamp must be from 0"),
        ({"headers": {"a": [{"b": 2**63}]}}, "more than 64 bits"),
        ({"headers": {"a" * 256: 1}}, "longer than 255 bytes"),
    ],
)
def test_message_that_would_block_the_relay_is_rejected(
    properties: dict[str, Any], problem: str
) -> None:
    with pytest.raises(UsageError, match=problem):
        header(Message("", "q", b"", properties))


@pytest.mark.parametrize(
    ("exchange", "routing_key"), [("a/b", "q"), ("", "q" * 256), ("x" * 256, "q")]
)
def test_unsupported_destination_is_rejected(exchange: str, routing_key: str) -> None:
    with pytest.raises(UsageError, match="cannot be sent"):
        header(Message(exchange, routing_key, b"", {}))
