"""A key and headers survive NATS's text headers, and ordinary ones stay readable."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from nats.aio.client import Client

from walferry.jetstream.headers import decode, encode

TRICKY = [
    "id",
    "Status",
    "cdc.key",
    "cdc.headers",
    "cdc.null",
    "Nats-Msg-Id",
    "a b",
    "",
]
NAMES = st.sampled_from(TRICKY) | st.text(max_size=5)
VALUES = (
    st.none()
    | st.binary(max_size=6)
    | st.sampled_from([b"x", b" x", b"x ", b"%41", b"a\r\nb: c", b"Nats-A", b"a&b=+"])
)


def block_of(sent):
    lines = "".join(f"{name}: {value}\r\n" for name, value in sent.items())
    return f"NATS/1.0\r\n{lines}\r\n".encode("ascii")


def by_name(headers):
    return sorted(headers, key=lambda pair: pair[0])


@given(VALUES, VALUES, st.lists(st.tuples(NAMES, VALUES), max_size=5))
def test_every_event_keeps_its_bytes(key, value, headers):
    sent = encode(key, headers, is_null=value is None)
    block = block_of(sent)

    found = decode(Client._parse_header_lines(block), value or b"")

    assert (found.key, found.value) == (key, value)
    assert by_name(found.headers) == by_name(headers)
    assert b"Nats-" not in block
    assert "Status" not in sent


def test_ordinary_values_are_sent_as_they_are():
    headers = [("id", b"7-a"), ("content-type", b'text/plain; q="50%"')]

    assert encode(b"order 17", headers) == {
        "id": "7-a",
        "content-type": 'text/plain; q="50%"',
        "cdc.key": "order 17",
    }


def test_the_rest_has_the_documented_format():
    headers = [("a", b"1"), ("a", b"2"), ("none", None), ("née", b"\xff ")]

    assert encode("Zoë".encode(), headers, is_null=True) == {
        "a": "1",
        "cdc.key": "Zo%C3%AB",
        "cdc.escaped": "key",
        "cdc.null": "true",
        "cdc.headers": "a=2&none&n%C3%A9e=%FF%20",
    }


@pytest.mark.parametrize("received", [None, {"Nats-Batch-Id": "1"}])
def test_the_servers_headers_are_not_the_events(received):
    assert decode(received, b"") == (None, b"", [])
