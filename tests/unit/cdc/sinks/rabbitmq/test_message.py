"""Encoded messages, decoded with pamqp."""

import runpy
import sys
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pamqp import frame

from cdc.errors import RecordRefused, RecordTooLarge
from cdc.outbox import Event
from cdc.sinks.rabbitmq import message
from cdc.sinks.rabbitmq.message import MessageEncoder, message_id_of

pytestmark = pytest.mark.usefixtures("either_way")

POSITION = ("cdc.position", b"0000-000000001A2B3C4D-00000002")


def event(**parts: Any) -> Event:
    given: dict[str, Any] = {
        "event_id": "e1",
        "topic": "order.placed",
        "key": b"k1",
        "value": b'{"a": 1}',
        "headers": [("id", b"e1"), ("type", b"placed"), ("none", None), POSITION],
        "timestamp_ms": 1_769_860_800_123,
        "partition_key": b"k1",
        "size_bytes": 100,
    }
    return Event(**(given | parts))


def frames(event: Event, *, content_type: str = "text/x", frame_max: int = 400) -> Any:
    encoder = MessageEncoder("outbox", content_type, frame_max, 1000)
    data = encoder.encode(event).frames
    found: list[Any] = []
    while data:
        size, channel, one = frame.unmarshal(data)
        assert channel == 1
        assert size <= frame_max
        data = data[size:]
        found.append(one)
    publish, header, *bodies = found
    return publish, header, b"".join(one.value for one in bodies)


def test_message_carries_every_event_field() -> None:
    publish, header, body = frames(event())

    assert (publish.exchange, publish.routing_key) == ("outbox", "order.placed")
    assert publish.mandatory
    properties = header.properties
    assert properties.message_id == "e1"
    assert (properties.message_type, properties.content_type) == ("placed", "text/x")
    assert properties.delivery_mode == 2
    assert properties.timestamp.timestamp() == 1_769_860_800
    assert properties.headers == {
        "id": "e1",
        "type": "placed",
        "none": None,
        "cdc.position": POSITION[1].decode(),
        "cdc.key": "k1",
    }
    assert body == b'{"a": 1}'


def test_large_value_is_split_into_frames_within_the_limit() -> None:
    value = bytes(range(250)) * 4

    _, header, body = frames(event(value=value))

    assert header.body_size == 1000
    assert body == value
    made = MessageEncoder("outbox", "", 400, 1000).encode(event(value=value))
    assert message.body_size(made.frames) == 1000


def test_null_differs_from_an_empty_value() -> None:
    _, null, _ = frames(event(value=None, key=None))
    _, empty, _ = frames(event(value=b"", key=None))

    assert null.properties.headers["cdc.null"] == "1"
    assert not {"cdc.null", "cdc.key"} & empty.properties.headers.keys()


@pytest.mark.parametrize("kind", [[], [("type", None)], [("type", b"t" * 256)]])
def test_value_too_long_for_a_property_is_only_a_header(kind: Any) -> None:
    long = event(event_id="e" * 256, headers=[("id", b"e" * 256), *kind])

    _, header, _ = frames(long, content_type="", frame_max=4000)

    properties = header.properties
    assert not properties.message_id
    assert not properties.message_type
    assert not properties.content_type
    assert properties.headers["id"] == "e" * 256


def test_returned_messages_are_identified_by_their_message_id() -> None:
    for event_id in ("e1", "e" * 255, "e" * 256):
        _, header, _ = frames(event(event_id=event_id), frame_max=1000)
        assert (header.properties.message_id or "") == message_id_of(event_id)


def test_routing_key_cache_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(message, "_MAX_CACHED", 1)
    encoder = MessageEncoder("outbox", "", 1000, 1000)

    for topic in ("a", "b", "a"):
        publish: Any = frame.unmarshal(encoder.encode(event(topic=topic)).frames)[2]
        assert publish.routing_key == topic

    assert list(encoder._methods) == ["a"]


def test_oversized_value_is_rejected_with_its_position() -> None:
    with pytest.raises(RecordTooLarge, match="1001 bytes, 1000 are") as refused:
        frames(event(value=b"x" * 1001))

    assert refused.value.event_position == POSITION[1].decode()
    assert refused.value.topic == "order.placed"


@pytest.mark.parametrize(
    ("header", "said"),
    [(("h", b"x" * 400), "headers take"), (("h" * 256, b""), "a name of 256 bytes")],
)
def test_headers_that_rabbitmq_cannot_accept_are_rejected(
    header: Any, said: str
) -> None:
    with pytest.raises(RecordRefused, match=said) as refused:
        frames(event(headers=[("id", b"e1"), POSITION, header]))

    assert refused.value.event_position == POSITION[1].decode()


def test_python_encoder_works_without_the_extension(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "cdc.sinks.rabbitmq._frames", None)

    assert runpy.run_path(message.__file__)["encode_plain"] is None


_TEXTS = st.binary(max_size=300)
_HEADERS = st.lists(
    st.tuples(st.sampled_from(["id", "type", "cdc.x", "ü"]), st.none() | _TEXTS),
    max_size=4,
)


@given(
    given_event=st.builds(
        event,
        event_id=st.text(st.characters(codec="utf-8"), max_size=90),
        topic=st.sampled_from(["a.b", "x/a.b"]),
        key=st.none() | _TEXTS,
        value=st.none() | st.binary(max_size=600),
        headers=_HEADERS,
        timestamp_ms=st.integers(0, 2**50),
    ),
    content_type=st.sampled_from(["", "text/x"]),
)
def test_c_and_python_encoders_produce_the_same_frames(
    given_event: Event, content_type: str
) -> None:
    encoder = MessageEncoder("outbox", content_type, 700, 500)

    def outcome() -> Any:
        try:
            made = encoder.encode(given_event)
        except RecordRefused as exc:
            return str(exc)
        return made.route, made.mark, made.frames

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(message, "encode_plain", None)
        expected = outcome()

    # Its header names are cached now, so the C encoder has no other reason to decline.
    assert outcome() == expected


@pytest.mark.parametrize("name", ["CC", "BCC"])
def test_cc_header_is_a_list_of_routing_keys(name):
    _, header, _ = frames(event(headers=[(name, b'["audit"]')]))

    assert header.properties.headers[name] == ["audit"]
    for value in (b"audit", b'"audit"', None):
        with pytest.raises(RecordRefused, match=f"event e1: .* header {name}"):
            frames(event(headers=[(name, value)]))


def test_slash_in_a_routing_key_does_not_select_an_exchange():
    publish, _, _ = frames(event(topic="a/b"))

    assert (publish.exchange, publish.routing_key) == ("outbox", "a/b")


def test_overlong_routing_key_is_rejected():
    with pytest.raises(RecordRefused, match="invalid routing key"):
        frames(event(topic="x" * 256))
