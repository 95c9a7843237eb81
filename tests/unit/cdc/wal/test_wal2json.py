"""The wal2json decoder yields the same changes as pgoutput, with every digit intact."""

import json
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.errors import DecodeError
from cdc.wal import pgoutput, wal2json
from cdc.wal.changes import (
    NEWEST_US,
    OLDEST_US,
    Begin,
    ColumnType,
    Commit,
    Insert,
    Relation,
    SkipKind,
    Skipped,
)
from tests.unit.cdc.wal import messages
from walferry_base.lsn import Lsn

BEGIN = (
    b'{"action":"B","xid":736,"timestamp":"2026-11-30 21:12:35.553895+00",'
    b'"lsn":"0/154BE90","nextlsn":"0/154BEC0"}'
)
COMMIT = BEGIN.replace(b'"B"', b'"C"')


def decoded_values(*columns: tuple[str, int, str]) -> tuple[object, ...]:
    change = wal2json.Decoder().decode(
        messages.json_insert("public", "outbox", columns)
    )
    assert isinstance(change, Insert)
    return tuple(change.values)


@pytest.mark.parametrize(
    "number",
    [
        "0",
        "-0",
        "9223372036854775807",
        "123456789012345678901234567890",
        "123456789012345678.0123456789",
        "1" + "0" * 50,
        # Out of range for a double, which fast parsers reject.
        "-1" + "0" * 400,
        "9" * 5000 + ".25",
        "0." + "0" * 400 + "1",
        "-0.00",
        "2.50",
        "1e+20",
        "-1.5e-07",
        "0.1",
    ],
)
def test_numbers_keep_every_digit(number: str) -> None:
    assert decoded_values(("n", 1700, number), ("m", 23, "7")) == (
        number.encode(),
        b"7",
    )


@pytest.mark.parametrize(
    ("type_oid", "value", "expected"),
    [
        (16, "true", b"t"),
        (16, "false", b"f"),
        (25, "null", None),
        (25, '""', b""),
        (17, '"00ff"', b"\\x00ff"),
        (17, '""', b"\\x"),
        (17, "null", None),
        (25, r'"tab\t nul\u0001 \u20ac"', "tab\t nul\x01 €".encode()),
        (114, r'"{\"a\": \"\\ud83d\"}"', rb'{"a": "\ud83d"}'),
        (25, '"emoji 😀"', "emoji 😀".encode()),
    ],
)
def test_values_match_postgres_text_output(
    type_oid: int, value: str, expected: bytes | None
) -> None:
    assert decoded_values(("c", type_oid, value)) == (expected,)


def test_domain_over_bytea_keeps_its_single_prefix() -> None:
    decoder = wal2json.Decoder({16400: 17})

    change = decoder.decode(
        messages.json_insert(
            "s", "t", [("raw", 16400, r'"\\x00ff"'), ("n", 1700, "1.5")]
        )
    )

    assert isinstance(change, Insert)
    assert change.relation.columns[0].type is ColumnType.BYTEA
    assert change.values == [b"\\x00ff", b"1.5"]


@given(
    names=st.tuples(messages.IDENTIFIERS, messages.IDENTIFIERS),
    columns=st.lists(st.tuples(messages.IDENTIFIERS, messages.TYPED), max_size=6),
)
def test_both_plugins_yield_the_same_rows(
    names: tuple[str, str], columns: list[tuple[str, messages.Typed]]
) -> None:
    base_types = {16400: 17}
    other = pgoutput.Decoder(base_types)
    other.decode(messages.relation(1, *names, [(name, t[1]) for name, t in columns]))
    expected = other.decode(messages.insert(1, [text for _, (text, _, _) in columns]))

    change = wal2json.Decoder(base_types).decode(
        messages.json_insert(*names, [(name, t[1], t[2]) for name, t in columns])
    )

    assert isinstance(change, Insert)
    assert isinstance(expected, Insert)
    assert change.values == expected.values
    assert change.relation.columns == expected.relation.columns
    assert (change.relation.schema, change.relation.name) == names


def test_rows_with_the_same_columns_share_one_relation() -> None:
    decoder = wal2json.Decoder()
    first = decoder.decode(messages.json_insert("s", "t", [("a", 25, '"x"')]))
    again = decoder.decode(messages.json_insert("s", "t", [("a", 25, '"y"')]))
    other = decoder.decode(messages.json_insert("s", "t", [("b", 25, '"y"')]))
    back = decoder.decode(messages.json_insert("s", "t", [("a", 25, '"z"')]))

    assert isinstance(back, Insert)
    assert isinstance(first, Insert)
    assert isinstance(again, Insert)
    assert isinstance(other, Insert)
    assert first.relation is again.relation is back.relation
    assert first.relation is not other.relation


@pytest.mark.parametrize("number", ["1.5", "-0", "1" + "0" * 400])
def test_relation_is_reused_regardless_of_numeric_values(number: str) -> None:
    decoder = wal2json.Decoder()
    one = decoder.decode(messages.json_insert("s", "t", [("n", 1700, "7")]))
    other = decoder.decode(messages.json_insert("s", "t", [("n", 1700, number)]))

    assert isinstance(one, Insert)
    assert isinstance(other, Insert)
    assert one.relation is other.relation


def test_layout_cache_is_bounded() -> None:
    decoder = wal2json.Decoder()
    for number in range(wal2json._MAX_RELATIONS + 10):
        decoder.decode(messages.json_insert("s", f"t{number}", [("a", 25, "null")]))

    assert len(decoder._layouts) <= wal2json._MAX_RELATIONS


def test_begin_and_commit_carry_the_positions() -> None:
    decoder = wal2json.Decoder()

    assert decoder.decode(BEGIN) == Begin(
        xid=736,
        commit_lsn=Lsn.parse("0/154BE90"),
        committed_at_us=1_796_073_155_553_895,
    )
    assert decoder.decode(COMMIT) == Commit(
        commit_lsn=Lsn.parse("0/154BE90"), end_lsn=Lsn.parse("0/154BEC0")
    )


@given(st.integers(0, 2**32), st.sampled_from([0, 1, 500_000, 120_300, 999_999]))
def test_commit_time_is_exact_with_trimmed_zeros(
    seconds: int, microseconds: int
) -> None:
    moment = datetime.fromtimestamp(seconds, UTC)
    fraction = f".{microseconds:06}".rstrip("0") if microseconds else ""
    text = f"{moment:%Y-%m-%d %H:%M:%S}{fraction}+00"

    change = wal2json.Decoder().decode(
        BEGIN.replace(b"2026-11-30 21:12:35.553895+00", text.encode())
    )

    assert isinstance(change, Begin)
    assert change.committed_at_us == seconds * 1_000_000 + microseconds


@pytest.mark.parametrize(
    ("text", "time_us"),
    [
        (b"infinity", NEWEST_US),
        (b"12000-01-01 00:00:00+00", NEWEST_US),
        (b"9999-12-31 23:59:59.999999+00", NEWEST_US),
        (b"-infinity", OLDEST_US),
        (b"0044-03-15 12:00:00.5+00 BC", OLDEST_US),
        (b"0001-01-01 00:00:00+00", OLDEST_US),
    ],
)
def test_any_commit_time_set_by_a_replication_origin_is_decoded(
    text: bytes, time_us: int
) -> None:
    frame = BEGIN.replace(b"2026-11-30 21:12:35.553895+00", text)

    change = wal2json.Decoder().decode(frame)

    assert isinstance(change, Begin)
    assert change.committed_at_us == time_us


def test_begin_reports_a_replication_origin() -> None:
    both = {"xid": 7, "commit_lsn": 1, "end_lsn": 2}
    changes = [
        wal2json.Decoder().decode(messages.json_boundary("B", **both, origin=origin))
        for origin in (0, 3)
    ]

    assert [change.is_from_origin for change in changes] == [False, True]  # type: ignore[union-attr]


def test_logical_message_from_another_application_may_contain_any_bytes() -> None:
    frame = b'{"action":"M","xid":7,"prefix":"other","content":"\x96\x01"}'

    assert wal2json.Decoder().decode(frame) == Skipped(kind=SkipKind.MESSAGE)


@pytest.mark.parametrize(
    ("action", "kind"),
    [
        ("U", SkipKind.UPDATE),
        ("D", SkipKind.DELETE),
        ("T", SkipKind.TRUNCATE),
        ("M", SkipKind.MESSAGE),
    ],
)
def test_irrelevant_messages_are_skipped_by_kind(action: str, kind: SkipKind) -> None:
    message = {"action": action, "schema": "public", "table": "outbox", "columns": []}

    change = wal2json.Decoder().decode(json.dumps(message).encode())

    assert isinstance(change, Skipped)
    assert change.kind is kind


GOOD = messages.json_insert("s", "t", [("a", 25, '"x"')]).decode()


@pytest.mark.parametrize(
    "payload",
    [
        "",
        "[]",
        "{}",
        '{"action": "Z"}',
        '{"action": ["B"]}',
        '{"action": "B"}',
        GOOD[:-1],
        GOOD.replace('"columns"', '"colums"'),
        GOOD.replace('"schema":"s"', '"schema":1'),
        GOOD.replace('"name":"a"', '"name":null'),
        GOOD.replace('"value":"x"', '"value":{}'),
        GOOD.replace('"typeoid":25', '"typeoid":null'),
        GOOD.replace('"typeoid":25', '"typeoid":"x"'),
        BEGIN.decode().replace("736", "0"),
        BEGIN.decode().replace("736", '"7"'),
        BEGIN.decode().replace("736", str(2**32)),
        BEGIN.decode().replace("0/154BE90", "154BE90"),
        BEGIN.decode().replace("2026-11-30", "yesterday"),
        BEGIN.decode().replace("+00", ""),
        GOOD.replace('"typeoid":25', '"typeoid":"25"'),
        GOOD.replace('"x"', "NaN"),
        GOOD.replace('"x"', "1e999").replace('"a"', r'"\ud83d"'),
        GOOD.replace('"x"', "1e999").replace('"s"', r'"\ud83d"'),
        '{"action":' + "[" * 1010 + "]" * 1010 + "}",
        "[" * 100_000,
    ],
)
def test_invalid_message_is_a_decode_error(payload: str) -> None:
    with pytest.raises(DecodeError):
        wal2json.Decoder().decode(payload.encode())


def test_message_nested_too_deeply_for_the_exact_parser_is_a_decode_error() -> None:
    """Orjson accepts this depth. The limit of ``json`` depends on Python's version."""
    plain = GOOD.replace('"x"', "1.5", 1)
    nested = plain[:-1] + ',"more":' + "[" * 1010 + "]" * 1010 + "}"
    try:
        json.loads(nested)
    except RecursionError:
        with pytest.raises(DecodeError):
            wal2json.Decoder().decode(nested.encode())
    else:
        assert wal2json.Decoder().decode(nested.encode()).values == [b"1.5"]


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(["name", "value", "typeoid", "action", "x"]),
            inner,
            max_size=4,
        )
    ),
    max_leaves=8,
)


@given(
    st.dictionaries(
        st.sampled_from(
            [
                "action",
                "xid",
                "lsn",
                "nextlsn",
                "timestamp",
                "schema",
                "table",
                "columns",
            ]
        ),
        JSON | st.sampled_from(["B", "C", "I", "U", "D", "0/1"]),
    )
)
def test_arbitrary_json_object_decodes_or_raises_decode_error(
    message: dict[str, object],
) -> None:
    try:
        change = wal2json.Decoder().decode(json.dumps(message).encode())
    except DecodeError:
        return
    assert isinstance(change, Begin | Commit | Relation | Insert | Skipped)


def test_table_list_is_escaped_for_the_plugin() -> None:
    chosen = wal2json.options([("We.ird Sch", "Out,box*"), ("public", "outbox")])

    assert chosen["add-tables"] == r"We\.ird\ Sch.Out\,box\*,public.outbox"
    assert "add-tables" not in wal2json.options([])
    odd = wal2json.options([("a\tb", "c\nd\r\v\fe")])["add-tables"]
    assert odd == "a\\\tb.c\\\nd\\\r\\\v\\\fe"
