"""The arguments of emit() become a row, or an error that says what is wrong."""

import json
import subprocess
import sys
import time
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from uuid import UUID

import pytest
from django.core.serializers.json import DjangoJSONEncoder
from django.db.models.expressions import DatabaseDefault, Value
from django.utils.functional import lazystr
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, HttpUrl

from walferry import UsageError, emit
from walferry.event import is_serialized, json_text, outbox_row, raw_payload
from walferry.event_ids import new_id
from walferry.outbox import quoted
from walferry.storable import MAX_BYTES

ID = UUID("0197f0d2-0000-7000-8000-000000000001")


class Colour(Enum):
    RED = "red"


@dataclass
class Line:
    price: Decimal
    colour: Colour


class Model(BaseModel):
    at: datetime
    id: UUID


@pytest.mark.parametrize(
    ("payload", "text"),
    [
        (None, None),
        ({"a": "ü", "b": [1, 2.5, None]}, '{"a":"ü","b":[1,2.5,null]}'),
        (b'{"as": 1e400}', '{"as": 1e400}'),
        (Line(Decimal("1.10"), Colour.RED), '{"price":"1.10","colour":"red"}'),
        (
            Model(at=datetime(2026, 1, 2, tzinfo=UTC), id=ID),
            f'{{"at":"2026-01-02T00:00:00Z","id":"{ID}"}}',
        ),
        ([date(2026, 1, 2), ID], f'["2026-01-02","{ID}"]'),
    ],
)
def test_payload_is_serialized_as_json(payload: object, text: str | None) -> None:
    assert json_text(payload, "the payload") == text


@pytest.mark.parametrize("payload", [float("nan"), {1, 2}, b"\xff", Line])
def test_unserializable_payload_is_rejected(payload: object) -> None:
    with pytest.raises(UsageError, match="the payload cannot be written as JSON"):
        json_text(payload, "the payload")


@given(st.recursive(st.none() | st.booleans() | st.text(), st.lists))
def test_json_round_trips(payload: object) -> None:
    text = json_text([payload], "the payload")
    assert text is not None
    assert json.loads(text) == [payload]


def test_none_key_is_rejected_with_a_remedy() -> None:
    with pytest.raises(UsageError, match=r"has the key None.*session\.flush\(\)"):
        outbox_row("order", None, "OrderPlaced", {}, None, None)


def test_names_accept_enums_but_not_bytes() -> None:
    row = outbox_row(Colour.RED, ID, Colour.RED, None, None, ID)  # type: ignore[arg-type]
    assert row[:5] == (str(ID), "red", str(ID), "red", None)
    with pytest.raises(UsageError, match=r"the key is b'1', but must be a string"):
        outbox_row("order", b"1", "OrderPlaced", None, None, None)


def test_explicit_headers_override_trace_headers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Propagate:
        @staticmethod
        def inject(carrier: dict[str, str]) -> None:
            carrier.update(traceparent="theirs", tracestate="x=1")

    monkeypatch.setitem(sys.modules, "opentelemetry.propagate", Propagate)
    row = outbox_row("order", 1, "OrderPlaced", {}, {"traceparent": "mine"}, ID)
    assert row.id == str(ID)
    assert json.loads(row.headers or "") == {"traceparent": "mine", "tracestate": "x=1"}


def test_ids_are_increasing_uuidv7() -> None:
    ids = []
    for _ in range(100):
        ids.append(UUID(text := new_id()))
        assert str(ids[-1]) == text
        time.sleep(0.000_01)
    assert ids == sorted(ids)
    assert {(one.version, one.variant) for one in ids} == {(7, "specified in RFC 4122")}
    assert abs((ids[0].int >> 80) / 1000 - time.time()) < 60


@pytest.mark.parametrize(
    ("name", "sql"),
    [
        ("outbox", '"outbox"'),
        ("public.outbox", '"public"."outbox"'),
        ('shop."Out,""box"', '"shop"."Out,""box"'),
    ],
)
def test_table_name_is_quoted(name: str, sql: str) -> None:
    assert quoted(name) == sql


@pytest.mark.parametrize("name", ["", "a.b.c", "a;b", 'a."b', "a b", ".a"])
def test_invalid_table_name_is_rejected(name: str) -> None:
    with pytest.raises(UsageError, match="is not a table name"):
        quoted(name)


@pytest.mark.parametrize("name", ["", "order item", "a/b", "Stück", "a" * 201])
def test_aggregate_type_must_be_valid_in_a_topic_name(name: str) -> None:
    with pytest.raises(UsageError, match="part of the topic"):
        outbox_row(name, 1, "OrderPlaced", {}, None, None)


def test_unsupported_connection_is_rejected() -> None:
    with pytest.raises(UsageError, match=r"builtins\.str is not a connection"):
        emit("postgresql://", "order", 1, "OrderPlaced", {})


def test_import_loads_no_third_party_package() -> None:
    """It also avoids standard modules that a service would not load anyway."""
    code = (
        "import sys, walferry; print(*{name.partition('.')[0] for name in sys.modules})"
    )
    done = subprocess.run(
        [sys.executable, "-S", "-c", code], capture_output=True, text=True, check=True
    )
    loaded = set(done.stdout.split())
    # Python 3.15 generates this module when it is built, and does not list it.
    standard = {*sys.stdlib_module_names, "_missing_stdlib_info"}
    assert not loaded - standard - {"walferry", "__main__"}


@given(st.binary())
def test_bytea_column_takes_any_bytes_unchanged(payload):
    assert raw_payload(payload, is_bytea=True) == payload


def test_bytea_column_rejects_oversized_payload():
    with pytest.raises(UsageError, match="limit"):
        raw_payload(bytes(MAX_BYTES + 1), is_bytea=True)


def test_json_column_takes_bytes_of_json_text():
    assert raw_payload('{"a": "é"}'.encode(), is_bytea=False) == '{"a": "é"}'


@pytest.mark.parametrize("payload", [b"\xff", b"\0\0\0\0\1", b"plain"])
def test_json_column_rejects_other_bytes_and_suggests_bytea(payload):
    with pytest.raises(UsageError, match="bytea"):
        raw_payload(payload, is_bytea=False)


def test_only_strings_that_hold_an_object_or_array_count_as_serialized() -> None:
    assert all(map(is_serialized, ['{"a": 1}', " [1]\n"]))
    assert not any(
        map(is_serialized, ["12", "[draft] a", "{a}", b"{}", {}, "[" * 10**5])
    )


@given(st.timedeltas(timedelta(days=-(10**5)), timedelta(days=10**5)))
def test_duration_is_written_as_django_writes_it(duration):
    assert json_text(duration, "") == json.dumps(duration, cls=DjangoJSONEncoder)


def test_lazy_string_and_url_are_written_as_text():
    payload = [lazystr("paid"), HttpUrl("https://shop.example/a")]

    assert json_text(payload, "") == '["paid","https://shop.example/a"]'


def test_key_that_djangos_database_has_yet_to_assign_is_rejected() -> None:
    unsaved = DatabaseDefault(Value(1))

    with pytest.raises(UsageError, match=r"save\(\)"):
        outbox_row("order", unsaved, "OrderPlaced", {}, None, None)
