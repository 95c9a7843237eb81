"""Events become NATS messages, or are rejected with their remedy."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cdc.errors import RecordRefused, RecordTooLarge
from cdc.outbox import Event
from cdc.sinks.nats.message import (
    TAG,
    Encoder,
    batch_frames,
    header_lines,
    header_problem,
    headers_of,
    stored_of,
)

CONFIG = {"name": "outbox", "subjects": ["shop.>"]}
MEGABYTE = 1 << 20

names = st.sampled_from(
    ["id", "a", "a%b", "Nats-TTL", "Status", "cdc.headers", "ä", ""]
)
values = st.sampled_from([b"1", b"%b", b"a b", b" ", b"Nats-", b"a\r\n", b"\xff", b""])
optional = values | st.none()


def event(*, key=b"k", value=b"{}", headers=(("id", b"1"),), topic="shop.order"):
    return Event("1", topic, key, value, [*headers], 0, key, 100)


@given(optional, optional, st.lists(st.tuples(names, optional), max_size=3))
@example(b"k", b"{}", [("a%b", b"%b")])
@example(None, b"{}", [("a", b"1")])
@example(b"k", b"{}", [("a", b"1"), ("a", b"1")])
@example(b"k", b"{}", [("cdc.headers", b"1")])
@example(b"k", b"{}", [("a", b"a\r\n")])
@example(b"Nats-", b"{}", [("a", b"1")])
@example(b"k", None, [("a", b"1")])
def test_lines_are_the_headers_in_their_wire_format(key, value, headers):
    one = event(key=key, value=value, headers=headers)
    lines = "".join(f"{name}: {text}\r\n" for name, text in headers_of(one).items())

    assert header_lines(one) == lines.encode()


def test_frames_count_bytes_and_number_the_messages():
    encoder = Encoder(CONFIG, MEGABYTE)
    events = event(topic="shop.ä"), event(key=None, value=None, headers=())

    frames = batch_frames([*map(encoder.encode, events)], {"b": "7"}, 2)

    assert frames.decode() == (
        "HPUB shop.ä 61 63\r\n"
        "NATS/1.0\r\nb: 7\r\nNats-Batch-Sequence: 2\r\nid: 1\r\ncdc.key: k\r\n\r\n"
        "{}\r\n"
        "HPUB shop.order 58 58\r\n"
        "NATS/1.0\r\nb: 7\r\nNats-Batch-Sequence: 3\r\ncdc.null: true\r\n\r\n\r\n"
    )


def test_stored_message_is_the_event_without_the_tag():
    sent = headers_of(event()) | {TAG: "ab", "Nats-Batch-Id": "7"}

    stored = stored_of("shop.order", sent, b"{}", 5, 1000)

    assert (stored.tag, stored.sequence) == ("ab", 5)
    assert stored.record == ("1", b"k", b"{}", [("id", b"1")], 1000, 0, 5)
    assert not stored_of("shop.order", None, b"", 6, 1000).record.event_id


@pytest.mark.parametrize(
    ("limits", "setting"),
    [
        ({"max_msg_size": -1}, "max_payload"),
        ({"max_msg_size": 5000}, "max_msg_size"),
        ({"max_msg_size": 5000, "max_bytes": 8000}, "max_bytes"),
    ],
)
def test_oversized_event_names_the_lowest_limit(limits, setting):
    encoder = Encoder(CONFIG | limits, MEGABYTE)
    room = encoder.max_bytes - encoder.encode(event(value=b"")).size_bytes
    encoder.encode(event(value=bytes(room)))

    with pytest.raises(RecordTooLarge) as rejected:
        encoder.encode(event(value=bytes(room + 1)))

    assert setting in rejected.value.hint
    assert rejected.value.limit_bytes > room


def test_long_headers_are_rejected_without_limiting_payloads():
    long = event(key=b"k" * 65_000)

    with pytest.raises(RecordTooLarge) as rejected:
        Encoder(CONFIG, MEGABYTE).encode(long)

    assert not rejected.value.limit_bytes
    assert header_problem(long) in str(rejected.value)
    assert not header_problem(event())


def test_subject_outside_the_stream_is_rejected_among_many():
    encoder = Encoder(CONFIG, MEGABYTE)
    for number in range(5000):
        encoder.encode(event(topic=f"shop.{number}"))

    with pytest.raises(RecordRefused, match=r"other\.order"):
        encoder.encode(event(topic="other.order"))
