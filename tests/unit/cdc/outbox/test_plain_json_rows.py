"""The compiled core handles ordinary wal2json rows, and leaves the rest to Python."""

import json
from datetime import datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.wal import wal2json
from cdc.wal.changes import Insert
from tests.unit.cdc.outbox.plain_parts import (
    BEGUN,
    NAMES,
    PLAIN,
    ROOM,
    ROW,
    TEXT,
    boundaries,
    compiled,
    in_python,
    take,
)
from tests.unit.cdc.relay.parts import facts
from tests.unit.cdc.wal import messages
from walferry_base.lsn import Lsn

JSON_ROW = [json.dumps(text) for text in ROW]


def json_row(*changed: str) -> bytes:
    """Return a wal2json row; the given values replace its last ones."""
    values = [*JSON_ROW[: len(JSON_ROW) - len(changed)], *changed]
    columns = [*zip(NAMES[:4], [TEXT] * 4, strict=True), ("payload", 3802)]
    told = [(*column, value) for column, value in zip(columns, values, strict=True)]
    return messages.json_insert("public", "outbox", told)


def json_binding() -> Any:
    first = wal2json.Decoder().decode(json_row())
    assert isinstance(first, Insert)
    binding = PLAIN.bind(first.relation, next(iter(facts().tables)))
    binding.event(first.values, binding.transaction_headers(BEGUN), 0)
    return binding


@compiled
@pytest.mark.parametrize(
    "value",
    [
        '""',
        '"{}"',
        "0",
        "907",
        "9" * 30,
        *("null", "true", "false", "-1", "-0", "1.50", "1e3"),
        r'"\u0001\u00e4\u20ac\ud83d\ude00"',
        r'"{\"a\": \"b\\c\"}"',
        r'"\b\f\n\r\t\/\\\""',
        '"für \U0001f600"',
        '"\x7f"',
    ],
)
def test_quoted_values_are_unescaped(value: str) -> None:
    binding, frame = json_binding(), json_row(value)
    change = wal2json.Decoder().decode(frame)
    assert isinstance(change, Insert)

    run = take(binding.plain, iter([frame]), BEGUN, 3, ROOM)

    assert run.events == [
        in_python(binding).event(change.values, binding.transaction_headers(BEGUN), 3)
    ]
    assert run.frame is None


@compiled
@pytest.mark.parametrize(
    "frame",
    [
        json_row("07"),
        json_row("1."),
        json_row("[]"),
        json_row(r'"\ud800"'),
        json_row(r'"\x"'),
        json_row('"\x01"'),
        json_row('"\\'),
        json_row('"'),
        json_row(),
        json_row('"{}"') + b" ",
        json_row('"{}"')[:-1],
        json_row('"\xff"').replace(b"\xc3\xbf", b"\xff"),
        json_row('"{}"').replace(b'"typeoid":3802', b'"typeoid":25'),
        json_row('"{}"').replace(b'"outbox"', b'"outbax"'),
        json_row('"{}"').replace(b'"xid":7', b'"xid":07'),
        json_row('"{}"').replace(b'"xid":7', b'"xid":'),
        json_row('"{}"').replace(b'"action":"I"', b'"action":"U"'),
    ],
)
def test_unusual_values_fall_back_to_python(frame: bytes) -> None:
    if frame == json_row():
        frame = frame.replace(b"order", b"unheard-of")

    run = take(json_binding().plain, iter([frame]), BEGUN, 0, ROOM)

    assert (run.events, run.frame, run.rows) == ([], frame, 0)


BEGIN = messages.json_boundary("B", xid=9, commit_lsn=2**63 + 11, end_lsn=2**64 - 1)
TIME = b"2026-11-30 21:12:35.553895+00"


@compiled
@given(
    st.datetimes(datetime(1970, 1, 2), datetime(9999, 12, 30)),  # noqa: DTZ001 - as text
    st.integers(0, 6),
    st.integers(-14 * 60, 14 * 60),
)
def test_commit_time_is_parsed_in_any_zone(
    at: datetime, digits: int, ahead_min: int
) -> None:
    hours, minutes = divmod(abs(ahead_min), 60)
    text = at.replace(microsecond=0).isoformat(" ")
    text += f".{at.microsecond:06}"[: digits + 1].rstrip(".")
    text += f"{'-' if ahead_min < 0 else '+'}{hours:02}"
    text += f":{minutes:02}" if minutes else ""
    frame = BEGIN.replace(TIME, text.encode())

    run = take(json_binding().plain, iter([frame]), None, 0, ROOM)

    assert (run.transaction, run.frame) == (wal2json.Decoder().decode(frame), None)


@compiled
@pytest.mark.parametrize(
    ("found", "instead"),
    [
        (b"2026-11-30", b"2026-02-29"),
        (b"2026-11-30", b"2026-13-01"),
        (b"2026-11-30", b"2026-00-01"),
        (b"2026-11-30", b"2026-01-00"),
        (b"2026-11-30", b"1969-01-01"),
        (b"21:12", b"24:12"),
        (b"21:12", b"21:60"),
        (b":35.5", b":60.5"),
        (b".553895", b"."),
        (b".553895", b".5538951"),
        (b"+00", b""),
        (b"+00", b"+24"),
        (b"+00", b"+01:60"),
        (b"+00", b" BC"),
        (b'"xid":9', b'"xid":0'),
        (b'"xid":9', b'"xid":4294967296'),
        (b'"xid":9', b'"xid":"9"'),
        (b'"lsn":"', b'"lsn":"0'),
        (b'"lsn":"', b'"lsn":"/'),
        (b'"}', b'"} '),
        (b'"B"', b'"b"'),
    ],
)
def test_unusual_begin_falls_back_to_python(found: bytes, instead: bytes) -> None:
    frame = BEGIN.replace(found, instead, 1)

    run = take(json_binding().plain, iter([frame]), None, 0, ROOM)

    assert (run.frame, run.transaction) == (frame, None)
    assert frame != BEGIN


@compiled
def test_fast_path_maps_ordinary_transactions_without_the_python_decoder() -> None:
    begin, commit = boundaries("wal2json", 2**40, 4_294_967_295)
    row = json_row('"{}"')

    run = take(json_binding().plain, iter([begin, row, row, commit]), None, 0, ROOM)

    decoder = wal2json.Decoder()
    assert run.last == (decoder.decode(begin), Lsn(2**40 + 50))
    assert (len(run.events), run.whole, run.ended, run.rows) == (2, 2, 1, 0)
    assert (run.transaction, run.frame) == (None, None)
