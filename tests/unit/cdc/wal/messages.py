"""Independent encoders for the output plugins' messages, to build test input."""

import json
import struct
lazy from collections.abc import Sequence

from hypothesis import strategies as st

Cell = str | None

IDENTIFIERS = st.text(
    st.characters(codec="utf-8", exclude_characters="\0"),
    min_size=1,
    max_size=20,
)
CELLS = st.none() | st.text(
    st.characters(codec="utf-8", exclude_characters="\0"), max_size=50
)


# A value's text, its type oid, and its wal2json form.
Typed = tuple[Cell, int, str]
NUMBERS = st.from_regex(
    r"-?(0|[1-9][0-9]{0,500})(\.[0-9]{1,400})?(e[+-][0-9]{2,3})?", fullmatch=True
)
TYPED: st.SearchStrategy[Typed] = st.one_of(
    CELLS.map(lambda text: (text, 25, json.dumps(text))),
    CELLS.map(lambda text: (text, 3802, json.dumps(text, ensure_ascii=False))),
    NUMBERS.map(lambda text: (text, 1700, text)),
    st.integers(-(2**63), 2**64).map(lambda n: (str(n), 20, str(n))),
    st.booleans().map(lambda yes: ("ft"[yes], 16, json.dumps(yes))),
    st.binary(max_size=40).map(
        lambda raw: (f"\\x{raw.hex()}", 17, json.dumps(raw.hex()))
    ),
    # A domain over bytea keeps the prefix that the plugin strips from plain bytea.
    st.binary(max_size=40).map(
        lambda raw: (f"\\x{raw.hex()}", 16400, json.dumps(f"\\x{raw.hex()}"))
    ),
    st.just((None, 17, "null")),
)


def begin(*, commit_lsn: int, committed_at: int, xid: int) -> bytes:
    return struct.pack("!cQqI", b"B", commit_lsn, committed_at, xid)


def commit(*, commit_lsn: int, end_lsn: int) -> bytes:
    return struct.pack("!cBQQq", b"C", 0, commit_lsn, end_lsn, 0)


def relation(
    oid: int, schema: str, name: str, columns: Sequence[tuple[str, int]]
) -> bytes:
    head = struct.pack("!cI", b"R", oid) + schema.encode() + b"\0" + name.encode()
    body = b"".join(
        b"\x01" + column.encode() + b"\0" + struct.pack("!Ii", type_oid, -1)
        for column, type_oid in columns
    )
    return head + b"\0d" + struct.pack("!H", len(columns)) + body


def cell(value: Cell) -> bytes:
    if value is None:
        return b"n"
    text = value.encode()
    return b"t" + struct.pack("!I", len(text)) + text


def insert(oid: int, row: Sequence[Cell]) -> bytes:
    head = struct.pack("!cIcH", b"I", oid, b"N", len(row))
    return head + b"".join(cell(value) for value in row)


def polled_insert(oid, values):
    """Build an Insert message whose values are the output of ``record_send()``."""
    message = struct.pack("!cIcI", b"I", oid, b"R", len(values))
    for value in values:
        data = (value or "").encode()
        message += struct.pack("!Ii", 25, -1 if value is None else len(data)) + data
    return message


def json_insert(
    schema: str,
    table: str,
    columns: Sequence[tuple[str, int, str]],
    *,
    xid: int = 7,
) -> bytes:
    """Build wal2json's insert; each column is (name, type oid, JSON of its value)."""
    cells = ",".join(
        f'{{"name":{json.dumps(name)},"typeoid":{oid},"value":{value}}}'
        for name, oid, value in columns
    )
    return (
        f'{{"action":"I","xid":{xid},"timestamp":"2026-11-30 21:12:35.553895+00",'
        f'"origin":0,"lsn":"0/154BBF8","schema":{json.dumps(schema)},"table":{json.dumps(table)},'
        f'"columns":[{cells}]}}'
    ).encode()


def json_boundary(
    action: str, *, xid: int, commit_lsn: int, end_lsn: int, origin: int = 0
) -> bytes:
    """Build wal2json's begin (B) or commit (C) message."""
    lsn, next_lsn = (
        f"{at >> 32:X}/{at & 0xFFFFFFFF:X}" for at in (commit_lsn, end_lsn)
    )
    return (
        f'{{"action":"{action}","xid":{xid},'
        f'"timestamp":"2026-11-30 21:12:35.553895+00",'
        f'"origin":{origin},"lsn":"{lsn}","nextlsn":"{next_lsn}"}}'
    ).encode()
