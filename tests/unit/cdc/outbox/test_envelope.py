"""An envelope wraps the payload and other columns in one value."""

import json
from dataclasses import replace

import pytest

from cdc.errors import MappingError, SettingsError
from cdc.outbox import IS_COMPILED, Template
from cdc.outbox.envelope import struct_schema
from cdc.outbox.mapping import Encoding
from cdc.settings.loading import validated
from cdc.wal.changes import Column, ColumnType
from tests.unit.cdc.outbox.rows import OUTBOX, PLAIN, columns, streamed

ROW = {
    "id": b"1",
    "aggregatetype": b"order",
    "aggregateid": b"k",
    "type": b'A"',
    "payload": b'{"a": null, "b": [null], "c": 1}',
    "n": b"7",
    "raw": b"\\x00ff",
    "at": b"1970-01-01 00:00:01",
    "note": None,
}
TYPES = {"n": ColumnType.INTEGER, "raw": ColumnType.BYTEA, "at": ColumnType.TIMESTAMP}


def mapping(members, **encoding):
    envelope = tuple((name, Template.parse(text)) for name, text in members.items())
    return replace(PLAIN, envelope=envelope, encoding=Encoding(**encoding))


def value(members, row=ROW, **encoding):
    relation, values = columns(**row)
    typed = tuple(Column(name, TYPES.get(name, ColumnType.TEXT)) for name in row)
    mapper = mapping(members, **encoding).bind(replace(relation, columns=typed), OUTBOX)
    return streamed(mapper, values).value


def test_field_that_is_a_single_column_keeps_the_column_type():
    members = {name: f"{{{name}}}" for name in ("type", "n", "raw", "at", "note")}

    found = value(
        members | {"v": "v{n}"}, value_format="json_expanded", time_format="debezium"
    )

    assert found.endswith(
        b',"type":"A\\"","n":7,"raw":"AP8=","at":1000000,"note":null,"v":"v7"}'
    )


@pytest.mark.parametrize("members", [{}, {"n": "{n}"}])
def test_expanded_payload_can_keep_nulls(members):
    found = value(members, value_format="json_expanded", keep_nulls=True)

    assert b'{"a":null,"b":[null],"c":1}' in found


def test_raw_envelope_is_a_connect_struct_without_nulls():
    found = value({"n": "{n}", "note": "{note}"}, ROW | {"payload": b"p"})

    assert found == b"Struct{payload=p,n=7}"


def test_empty_payload_is_a_tombstone_only_if_configured():
    row, members = ROW | {"payload": None}, {"n": "{n}"}

    assert value(members, row, value_format="json") == b'{"payload":null,"n":7}'
    assert value(members, row, value_format="json", tombstone_on_empty=True) is None


def test_schema_is_derived_from_the_columns_or_named_by_a_template():
    derived = json.loads(value({"n": "{n}"}, value_format="json_schema"))["schema"]
    schema = struct_schema({}, "shop.{aggregatetype}.Value")
    named = value({"n": "{n}"}, value_format="json_schema", value_schema=schema)

    assert [one["type"] for one in derived["fields"]] == ["string", "int32"]
    assert json.loads(named)["schema"]["name"] == "shop.order.Value"


def test_infinite_timestamp_is_rejected_in_debezium_time_format():
    with pytest.raises(MappingError, match="infinity"):
        value({"at": "{at}"}, ROW | {"at": b"infinity"}, time_format="debezium")


@pytest.mark.parametrize("text", ['{"payload": "{type}"}', '{"n": 1}', '{"n": "{"}'])
def test_invalid_setting_is_rejected(text):
    with pytest.raises(SettingsError, match="CDC_RECORD__ENVELOPE"):
        validated({"CDC_RECORD__ENVELOPE": text})


def test_columns_used_in_the_envelope_are_required():
    assert ("note",) in mapping({"x": "{note}"}).required_columns()


def test_events_without_an_envelope_are_still_mapped_in_c():
    mapper = mapping({}, keep_nulls=True).bind(columns(**ROW)[0], OUTBOX)

    assert (mapper.plain is not None) == IS_COMPILED
