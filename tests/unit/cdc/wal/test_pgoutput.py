"""The pgoutput decoder round-trips valid messages and raises DecodeError for others."""

import struct
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.errors import DecodeError
from cdc.wal.changes import (
    NEWEST_US,
    OLDEST_US,
    UNCHANGED,
    Begin,
    ColumnType,
    Commit,
    Insert,
    Relation,
    SkipKind,
    Skipped,
)
from cdc.wal.frames import POSTGRES_EPOCH_US
from cdc.wal.pgoutput import Decoder, options
from tests.unit.cdc.wal import messages
from walferry_base.lsn import Lsn

LSNS = st.integers(0, 2**64 - 1)


def prepared() -> Decoder:
    decoder = Decoder()
    decoder.decode(messages.relation(5, "public", "outbox", [("id", 25), ("raw", 17)]))
    return decoder


@given(
    oid=st.integers(0, 2**32 - 1),
    names=st.tuples(messages.IDENTIFIERS, messages.IDENTIFIERS),
    columns=st.lists(
        st.tuples(messages.IDENTIFIERS, st.sampled_from([17, 25, 3802])), max_size=8
    ),
    data=st.data(),
)
def test_relations_and_rows_round_trip(
    oid: int,
    names: tuple[str, str],
    columns: list[tuple[str, int]],
    data: st.DataObject,
) -> None:
    row = data.draw(
        st.lists(messages.CELLS, min_size=len(columns), max_size=len(columns))
    )
    decoder = Decoder()

    relation = decoder.decode(messages.relation(oid, *names, columns))
    change = decoder.decode(messages.insert(oid, row))

    assert isinstance(relation, Relation)
    assert (relation.oid, relation.schema, relation.name) == (oid, *names)
    assert [column.name for column in relation.columns] == [c[0] for c in columns]
    assert [column.type is ColumnType.BYTEA for column in relation.columns] == [
        type_oid == 17 for _, type_oid in columns
    ]
    assert isinstance(change, Insert)
    assert change.relation is relation
    assert change.values == [None if value is None else value.encode() for value in row]


@given(LSNS, LSNS, st.integers(0, 2**32 - 1), st.integers(OLDEST_US, NEWEST_US))
def test_positions_xid_and_commit_time_round_trip(
    commit_lsn: int, end_lsn: int, xid: int, at_us: int
) -> None:
    decoder = Decoder()
    at = at_us - POSTGRES_EPOCH_US

    assert decoder.decode(
        messages.begin(commit_lsn=commit_lsn, committed_at=at, xid=xid)
    ) == Begin(xid=xid, commit_lsn=Lsn(commit_lsn), committed_at_us=at_us)
    assert decoder.decode(
        messages.commit(commit_lsn=commit_lsn, end_lsn=end_lsn)
    ) == Commit(commit_lsn=Lsn(commit_lsn), end_lsn=Lsn(end_lsn))


def test_empty_namespace_is_pg_catalog() -> None:
    relation = Decoder().decode(messages.relation(5, "", "pg_class", []))

    assert isinstance(relation, Relation)
    assert relation.schema == "pg_catalog"


def test_unchanged_value_is_not_null() -> None:
    row = struct.pack("!cIcH", b"I", 5, b"N", 2) + b"un"

    change = prepared().decode(row)

    assert isinstance(change, Insert)
    assert change.values == [UNCHANGED, None]


def test_new_relation_message_replaces_the_layout() -> None:
    decoder = prepared()
    decoder.decode(messages.relation(5, "public", "outbox", [("id", 25)]))

    change = decoder.decode(messages.insert(5, ["x"]))

    assert isinstance(change, Insert)
    assert [column.name for column in change.relation.columns] == ["id"]


def test_known_domain_over_bytea_is_bytea() -> None:
    decoder = Decoder({16400: 17})

    relation = decoder.decode(messages.relation(5, "s", "t", [("raw", 16400)]))

    assert isinstance(relation, Relation)
    assert relation.columns[0].type is ColumnType.BYTEA


def test_type_message_sets_a_domains_base_type() -> None:
    """The domain may be newer than the session, or already dropped."""
    decoder = Decoder({8: 17})
    for oid, below in ((7, b"\0bytea\0"), (8, b"\0text\0"), (9, b"public\0bytea\0")):
        decoder.decode(struct.pack("!cI", b"Y", oid) + below)

    relation = decoder.decode(
        messages.relation(5, "s", "t", [("a", 7), ("b", 8), ("c", 9)])
    )

    assert isinstance(relation, Relation)
    assert [column.type for column in relation.columns] == [
        ColumnType.BYTEA,
        ColumnType.TEXT,
        ColumnType.TEXT,
    ]


@pytest.mark.parametrize(
    ("payload", "kind", "has_relation"),
    [
        (struct.pack("!cI", b"U", 5) + b"N...", SkipKind.UPDATE, True),
        (struct.pack("!cI", b"D", 5) + b"K...", SkipKind.DELETE, True),
        (struct.pack("!cIBII", b"T", 2, 0, 5, 6), SkipKind.TRUNCATE, False),
        (b"O\0\0\0\0\0\0\0\0name\0", SkipKind.ORIGIN, False),
        (b"Y\0\0\0\x05public\0kind\0", SkipKind.TYPE, False),
        (b"M\x01\0\0\0\0\0\0\0\0prefix\0\0\0\0\x02hi", SkipKind.MESSAGE, False),
        (b"A\0\0\0\x07\0\0\0\x08", SkipKind.STREAM_ABORT, False),
    ],
)
def test_irrelevant_messages_are_skipped_by_kind(
    payload: bytes,
    kind: SkipKind,
    has_relation: bool,  # noqa: FBT001 - a column of the table above
) -> None:
    change = prepared().decode(payload)

    assert isinstance(change, Skipped)
    assert change.kind is kind
    assert (change.relation is not None) == has_relation


@pytest.mark.parametrize("tag", b"SEcbPKrp")
def test_messages_that_may_carry_rows_are_never_skipped(tag: int) -> None:
    """These belong to in-progress and prepared transactions."""
    with pytest.raises(DecodeError, match="was not asked for"):
        prepared().decode(bytes([tag]) + b"\0" * 25)


@pytest.mark.parametrize(
    ("told", "year"), [(2**63 - 1, 9999), (2**58, 9999), (-(2**63), 1), (-(2**57), 1)]
)
def test_any_origin_commit_time_is_accepted(told: int, year: int) -> None:
    change = Decoder().decode(messages.begin(commit_lsn=1, committed_at=told, xid=1))

    assert isinstance(change, Begin)
    second = change.committed_at_us // 1_000_000
    assert datetime.fromtimestamp(second, UTC).year == year


GOOD_ROW = messages.insert(5, ["id", None])


@pytest.mark.parametrize(
    ("payload", "words"),
    [
        (b"", "empty message at offset 0"),
        (b"S\0\0\0\x01\x01", "was not asked for"),
        (b"\xff", "0xff is unknown"),
        (GOOD_ROW[:4], "cut off"),
        (GOOD_ROW[:-1], "cut off"),
        (GOOD_ROW + b"n", "its lengths say"),
        (messages.insert(6, ["x", "y"]), "relation 6 was never described"),
        (messages.insert(5, ["x"]), "1 values for the 2 columns"),
        (GOOD_ROW.replace(b"N", b"K", 1), "tuple marker"),
        (struct.pack("!cIcH", b"I", 5, b"N", 2) + b"nb\0\0\0\x01x", "binary value"),
        (struct.pack("!cIcH", b"I", 5, b"N", 2) + b"nz", "value kind 0x7a"),
        (
            struct.pack("!cIcH", b"I", 5, b"N", 2) + b"nt\x7f\xff\xff\xffx",
            "lengths say",
        ),
        (
            messages.begin(commit_lsn=1, committed_at=0, xid=1)[:-1],
            r"20 bytes \(unpack requires a buffer of 21 bytes",
        ),
        (
            messages.commit(commit_lsn=1, end_lsn=2) + b"x",
            r"27 bytes \(unpack requires a buffer of 26 bytes",
        ),
        (messages.relation(5, "s", "t", [("c", 25)]) + b"x", "its lengths say"),
        (messages.relation(5, "s", "t", [("c", 25)])[:-3], "cut off"),
        (b"R\0\0\0\x05\xff\xfe\0t\0d\0\0", "garbled"),
    ],
)
def test_malformed_message_reports_its_offset(payload: bytes, words: str) -> None:
    with pytest.raises(DecodeError, match=words):
        prepared().decode(payload)


@given(st.binary(max_size=80), st.sampled_from(b"BCRIUDTOYMSEcA\0"))
def test_arbitrary_bytes_decode_or_raise_decode_error(payload: bytes, tag: int) -> None:
    decoder = prepared()
    try:
        change = decoder.decode(bytes([tag]) + payload)
    except DecodeError:
        return
    assert isinstance(change, Begin | Commit | Relation | Insert | Skipped)


def test_publication_name_is_quoted() -> None:
    assert options('my "own"') == {
        "proto_version": "1",
        "publication_names": '"my ""own"""',
    }


@given(st.lists(st.none() | st.text(), min_size=2, max_size=2))
def test_polled_row_decodes_like_a_streamed_one(values):
    decode = prepared().decode
    polled = messages.polled_insert(5, values)

    assert decode(polled) == decode(messages.insert(5, values))
    for malformed in polled[:-1], polled + b"x", messages.polled_insert(5, values[:1]):
        with pytest.raises(DecodeError):
            decode(malformed)
