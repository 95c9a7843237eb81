"""The headers column is parsed losslessly."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.outbox.headers_column import header_pairs


@pytest.mark.parametrize(
    ("column", "pairs"),
    [
        ("{}", []),
        (" { } ", []),
        ("null", []),
        ('{"a": "x"}', [("a", b"x")]),
        ('{"a": "x", "b": "y"}', [("a", b"x"), ("b", b"y")]),
        ('{"a": "x", "a": "y"}', [("a", b"x"), ("a", b"y")]),
        ('{"n": 1.50, "m": 1e400}', [("n", b"1.50"), ("m", b"1e400")]),
        ('{"n": 123456789012345678901}', [("n", b"123456789012345678901")]),
        ('{"t": true, "z": null}', [("t", b"true"), ("z", None)]),
        ('{"o": {"x":  [1, 2]} }', [("o", b'{"x":  [1, 2]}')]),
        (r'{"e": "\u20ac\n"}', [("e", "€\n".encode())]),
        (r'{"s": "\ud83d"}', [("s", rb'"\ud83d"')]),
        (r'{"s": "\ud800", "t": "\udfff"}', [("s", rb'"\ud800"'), ("t", rb'"\udfff"')]),
        (r'{"\ud83d": "x"}', [(r"\ud83d", b"x")]),
        ('{"empty": "", "": "noname"}', [("empty", b""), ("", b"noname")]),
        ('\n{\t"a"\r:\n"x"\t,"b":[ ]}', [("a", b"x"), ("b", b"[ ]")]),
    ],
)
def test_headers_keep_their_order_and_json_text(
    column: str, pairs: list[tuple[str, bytes | None]]
) -> None:
    assert header_pairs(column.encode()) == pairs


@pytest.mark.parametrize(
    "column",
    [
        "[1]",
        "[{}]",
        "0",
        "false",
        '"0"',
        '"text"',
        "1",
        "{",
        '{"a"',
        '{"a" 1}',
        '{"a":}',
        '{"a":1',
        '{"a":1 "b":2}',
        '{"a":1;"b":2}',
        '{"a";1}',
        "{1: 2}",
        "{null: 2}",
        "{a: 1}",
        '{"a":1} x',
        '{"a":1,}',
        '{"a": tru}',
        "[" * 100_000,
        '{"a":' + "[" * 100_000,
    ],
)
def test_non_object_is_rejected(column: str) -> None:
    with pytest.raises(ValueError, match=r"JSON|missing|trailing|Expecting"):
        header_pairs(column.encode())


@pytest.mark.parametrize(
    ("column", "words"),
    [
        ("[1]", "not a JSON object"),
        ('{"a":1} x', "after the object at character 9"),
        ("{1: 2}", "name is missing at character 2"),
        ('{"a" 1}', "':' is missing at character 6"),
        ('{"a":1 "b":2}', "',' is missing at character 8"),
    ],
)
def test_syntax_error_gives_its_position(column: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        header_pairs(column.encode())


def test_invalid_utf8_is_rejected() -> None:
    with pytest.raises(ValueError, match="utf-8"):
        header_pairs(b'{"a": "\xff"}')


NAMES = st.text(st.characters(codec="utf-8"), max_size=10)


@given(st.dictionaries(NAMES, NAMES | st.none(), max_size=6))
def test_string_objects_round_trip(members: dict[str, str | None]) -> None:
    expected = [
        (name, None if value is None else value.encode())
        for name, value in members.items()
    ]

    assert header_pairs(json.dumps(members).encode()) == expected
    assert header_pairs(json.dumps(members, ensure_ascii=False).encode()) == expected


BLANKS = st.text(" \t\n\r", max_size=3)
# No surrogates: separate cases above cover which of them stay escaped.
TEXTS = st.text(st.characters(codec="utf-8"), max_size=8)
NUMBERS = st.from_regex(
    r"-?(0|[1-9][0-9]{0,30})(\.[0-9]{1,20})?([eE][+-]?[0-9]{1,4})?", fullmatch=True
)


def spaced(parts: list[str], around: str, brackets: str) -> str:
    inside = f"{around},".join(f"{around}{part}" for part in parts)
    return f"{brackets[0]}{inside}{around}{brackets[1]}"


SCALARS = (
    NUMBERS
    | st.sampled_from(["true", "false", "null"])
    | st.builds(json.dumps, TEXTS, ensure_ascii=st.booleans())
)
NESTED = st.recursive(
    SCALARS,
    lambda inner: (
        st.builds(spaced, st.lists(inner, max_size=3), BLANKS, st.just("[]"))
        | st.builds(
            spaced,
            st.lists(
                st.builds("{}:{}".format, TEXTS.map(json.dumps), inner), max_size=3
            ),
            BLANKS,
            st.just("{}"),
        )
    ),
    max_leaves=10,
)


@given(st.lists(st.tuples(TEXTS, NESTED), max_size=5), BLANKS)
def test_non_string_header_value_keeps_its_json_text(
    members: list[tuple[str, str]], blank: str
) -> None:
    column = spaced([f"{json.dumps(n)}{blank}:{v}" for n, v in members], blank, "{}")

    pairs = header_pairs(column.encode())

    assert [name for name, _ in pairs] == [name for name, _ in members]
    for (_, value), (_, written) in zip(pairs, members, strict=True):
        if written == "null":
            assert value is None
        elif written.startswith('"'):
            assert value == json.loads(written).encode()
        else:
            assert value == written.encode()
