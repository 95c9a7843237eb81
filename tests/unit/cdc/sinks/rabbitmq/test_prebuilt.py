"""Prebuilt AMQP messages from rows, decoded with pamqp."""

import json
from base64 import b64encode
from typing import Any

import pytest
from pamqp import frame

from cdc.errors import RecordRefused, RecordTooLarge
from cdc.outbox import Event
from cdc.outbox.headers_column import PREBUILT_HEADER
from cdc.sinks.rabbitmq.message import MessageEncoder

POSITION = ("cdc.position", b"0000-000000001A2B3C4D-00000002")

PROPERTIES: dict[str, Any] = {
    "content_type": "application/json",
    "content_encoding": "utf-8",
    "correlation_id": "task-1",
    "reply_to": "back",
    "priority": 3,
    "expiration": "60000",
    "delivery_mode": 1,
    "timestamp": 1_769_860_800,
    "type": "t",
    "app_id": "shop",
    "cluster_id": None,
    "unknown": "left out",
    "headers": {
        "lang": "py",
        "timelimit": [None, 30.1],
        "retries": 0,
        "shadow": None,
        "ignore_result": False,
        "large": 2**40,
        "stamps": {},
        "nested": {"a": [{"b": "ü"}]},
    },
}


def row(payload: Any = '"body"', **message: Any) -> Event:
    """Return the event of a row that holds a prebuilt message."""
    given = {"exchange": "", "routing_key": "celery"} | message
    header = (PREBUILT_HEADER, json.dumps(given).encode())
    return Event(
        event_id="e1",
        topic="celery.shop.tasks.send",
        key=b"k1",
        value=payload if payload is None else payload.encode(),
        headers=[("id", b"e1"), ("type", b"placed"), header, POSITION],
        timestamp_ms=1_769_860_800_123,
        partition_key=b"k1",
        size_bytes=100,
    )


def encoder(**limits: int) -> MessageEncoder:
    given = {"frame_max": 4096, "max_message_bytes": 1000} | limits
    return MessageEncoder("outbox", "text/x", **given)


def frames(data: bytes) -> list[Any]:
    found: list[Any] = []
    while data:
        size, _, one = frame.unmarshal(data)
        data = data[size:]
        found.append(one)
    return found


def test_prebuilt_message_is_published_unchanged() -> None:
    made = encoder().encode(row('"{\\"a\\": \\"\\u00fc\\"}"', properties=PROPERTIES))

    publish, header, body = frames(made.frames)
    assert (made.route, made.mark) == ("/celery", "e1")
    assert (publish.exchange, publish.routing_key) == ("", "celery")
    assert publish.mandatory
    assert body.value == '{"a": "ü"}'.encode()
    found = header.properties
    assert header.body_size == len(body.value)
    assert found.message_id == "e1"
    assert found.timestamp.timestamp() == PROPERTIES["timestamp"]
    assert found.message_type == "t"
    assert found.headers == PROPERTIES["headers"]
    for name in ("content_type", "content_encoding", "correlation_id", "reply_to"):
        assert getattr(found, name) == PROPERTIES[name]
    for name in ("priority", "expiration", "delivery_mode", "app_id"):
        assert getattr(found, name) == PROPERTIES[name]


def test_message_is_mandatory_and_persistent_by_default() -> None:
    made = encoder().encode(row(exchange="outbox"))

    publish, header, _ = frames(made.frames)
    assert made.route == "celery"
    assert publish.mandatory
    assert (header.properties.delivery_mode, header.properties.headers) == (2, None)


def test_message_may_set_its_id_and_be_non_mandatory() -> None:
    given = row(
        b64encode(b"\0\xff").decode().join('""'),
        exchange="celeryev",
        properties={"message_id": "own"},
        mandatory=False,
        body="base64",
    )

    made = encoder().encode(given)

    publish, header, body = frames(made.frames)
    assert (made.route, made.mark) == ("celeryev/celery", "own")
    assert header.properties.message_id == "own"
    assert not publish.mandatory
    assert body.value == b"\0\xff"


def test_prebuilt_message_does_not_affect_ordinary_events() -> None:
    common = encoder()
    plain = row()._replace(headers=[("id", b"e1"), POSITION])

    first, _, third = (common.encode(one) for one in (row(), plain, row()))

    assert first.frames == third.frames
    assert frames(common.encode(plain).frames)[0].exchange == "outbox"


@pytest.mark.parametrize(
    ("message", "said"),
    [
        ({"routing_key": None}, "routing_key must be a string"),
        ({"exchange": "a\nb"}, "no line break"),
        ({"routing_key": "r" * 256}, "routing_key has 256 bytes, and AMQP allows 255"),
        ({"properties": {"delivery_mode": 3}}, "must be 1 .transient. or 2"),
        ({"properties": {"headers": {"x": 1e999}}}, "must be a finite number"),
        ({"mandatory": 1}, "mandatory must be true or false"),
        ({"properties": []}, "properties must be an object"),
        ({"body": "json"}, 'body must be "text" or "base64"'),
        ({"payload": None}, "the payload must be a JSON string"),
        ({"payload": "{}"}, "the payload must be a JSON string"),
        ({"payload": "plain"}, "the payload must be a JSON string"),
        ({"payload": '"?"', "body": "base64"}, "the payload is not in base64"),
    ],
)
def test_invalid_message_error_names_the_problem(
    message: dict[str, Any], said: str
) -> None:
    with pytest.raises(RecordRefused, match=said) as refused:
        encoder().encode(row(**message))

    assert str(refused.value).startswith("event e1: its header amqp.message is invalid")
    assert refused.value.event_position == POSITION[1].decode()


@pytest.mark.parametrize(
    ("name", "value", "said"),
    [
        ("content_type", 1, "must be a string"),
        ("priority", 256, "must be from 0 to 255"),
        ("priority", True, "must be a number"),
        ("timestamp", -1, "must be a number of seconds since 1970"),
        ("expiration", "1.5", "must be milliseconds as a string"),
        ("expiration", str(2**32), "must be milliseconds as a string"),
        ("user_id", "shop", "must be omitted"),
        ("headers", [], "must be an object"),
        ("headers", {"CC": "a"}, "CC must be a list of routing keys"),
        ("headers", {"a": {"b": 2**63}}, "a.b is a number of more than 64 bits"),
    ],
)
def test_message_that_would_close_the_connection_is_rejected(
    name: str, value: Any, said: str
) -> None:
    with pytest.raises(RecordRefused, match=rf"properties\.{name}.*{said}"):
        encoder().encode(row(properties={name: value}))


def test_non_object_header_is_rejected() -> None:
    for text in (None, b"text", b"[" * 100_000):
        given = row()._replace(
            headers=[("id", b"e1"), (PREBUILT_HEADER, text), POSITION]
        )
        with pytest.raises(RecordRefused, match="is invalid"):
            encoder().encode(given)


def test_size_limits_apply_to_prebuilt_messages() -> None:
    with pytest.raises(RecordTooLarge, match="1001 bytes, 1000 are"):
        encoder().encode(row('"' + "x" * 1001 + '"'))
    with pytest.raises(RecordRefused, match="its headers take"):
        encoder(frame_max=400).encode(row(properties={"headers": {"h": "x" * 400}}))


def test_header_types_match_those_of_celery() -> None:
    headers = {"timelimit": [None, 30.5], "retries": 0, "stored": False, "lang": "py"}

    made = encoder().encode(row(properties={"headers": headers}))

    # These bytes were encoded by py-amqp 5.4.
    assert (
        b"\x00\x00\x00;\ttimelimitA\x00\x00\x00\nVd@>\x80\x00\x00\x00\x00\x00"
        b"\x07retriesI\x00\x00\x00\x00\x06storedt\x00\x04langS\x00\x00\x00\x02py"
    ) in made.frames


def test_task_for_another_virtual_host_is_rejected():
    assert encoder().encode(row(virtual_host="/")).frames
    with pytest.raises(RecordRefused, match="is for virtual host 'shop'"):
        encoder().encode(row(virtual_host="shop"))
