import json
import tracemalloc

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.errors import DecodeError
from cdc.wal import wal2json
from cdc.wal.large_strings import LARGE_BYTES, abridged, unescaped
from tests.unit.cdc.wal import messages

TEXT, BYTEA, NUMERIC = 25, 17, 1700
LARGE = '{"name":"Zoë 😀","path":"a\\\\b"}\n\x01' * (LARGE_BYTES // 30)
HEX = "00ff" * (LARGE_BYTES // 2)


def row(*cells):
    columns = [(f"c{at}", oid, value) for at, (oid, value) in enumerate(cells)]
    return messages.json_insert("public", "outbox", columns)


def quoted(text):
    return orjson.dumps(text).decode()


def test_only_large_strings_are_replaced_by_their_offsets():
    text = orjson.dumps(['"', LARGE, {"a": "\\", "b": HEX}, 1])

    small, first, members, number = orjson.loads(abridged(text))

    assert (small, members["a"], number) == ('"', "\\", 1)
    assert unescaped(text, *first) == LARGE.encode()
    assert unescaped(text, *members["b"], prefix=b"0x") == f"0x{HEX}".encode()


@given(st.text(min_size=1, max_size=9), st.integers(0, 300), st.booleans())
def test_chunks_split_no_character_or_escape(unit, offset, is_ascii):
    value = "\n" * 255 + "x" * offset + unit * 300
    text = json.dumps(value, ensure_ascii=is_ascii).encode()

    assert unescaped(text, 1, len(text) - 1) == value.encode()


def test_large_values_are_decoded_like_small_ones():
    frame = row(
        (TEXT, quoted(LARGE)),
        (BYTEA, quoted(HEX)),
        (BYTEA, quoted("\\x" + HEX)),
        (NUMERIC, "1.10"),
        (TEXT, "null"),
    )

    values = wal2json.Decoder().decode(frame).values

    hexadecimal = f"\\x{HEX}".encode()
    assert values == [LARGE.encode(), hexadecimal, hexadecimal, b"1.10", None]


@pytest.mark.parametrize(
    "end", [b'\\q"}]}', b'\xff"}]}', b'\\ud800"}]}', b'\n"}]}', b"", b"\\", b'"']
)
def test_invalid_large_value_is_a_decode_error(end):
    frame = row((TEXT, quoted(LARGE))).removesuffix(b'"}]}') + end

    with pytest.raises(DecodeError):
        wal2json.Decoder().decode(frame)


@pytest.mark.parametrize(
    ("oid", "value"), [(TEXT, "😀" + HEX), (BYTEA, HEX)], ids=range(2)
)
def test_decoding_copies_a_large_value_once(oid, value):
    frame = row((oid, quoted(value * 8)))
    tracemalloc.start()
    try:
        wal2json.Decoder().decode(frame)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 1.5 * len(frame)
