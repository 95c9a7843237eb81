"""Checks that column types give the same bytes in Debezium and in walferry."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

from cdc.outbox.connect_json import schema_of
from cdc.setup.debezium.router import PLACEMENT
from cdc.wal.changes import ColumnType

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from cdc.setup.debezium.report import Report
    from cdc.setup.debezium.router import Router
    from cdc.setup.debezium.tables import Column, Table

_INTEGERS: Final = frozenset({"int2", "int4", "int8"})
_WITH_SCHEMA: Final = _INTEGERS | {"text", "varchar", "bpchar", "uuid", "json", "jsonb"}
_VERBATIM: Final = _WITH_SCHEMA | {"enum", "citext", "xml"}
_BY_CONVERTER: Final = {
    "string": _VERBATIM,
    "json": _VERBATIM | {"bytea"},
    "json_schema": _WITH_SCHEMA | {"bytea"},
    "bytes": frozenset({"bytea"}),
}
_LITERAL: Final = re.compile(r"'([^']*)'::[\w ]+|(\d+)")
_ZERO_UUID: Final = "00000000-0000-0000-0000-000000000000"


def check_columns(
    report: Report, router: Router, tables: Sequence[Table], converters: dict[str, str]
) -> None:
    """Reject columns that Debezium encodes differently, and set Connect schemas."""
    if not tables or not {"ID", "KEY", "PAYLOAD"} <= router.columns.keys():
        return
    _require(report, router.option_of("ID"), tables, router.columns["ID"], _VERBATIM)
    for name in router.headers.values():
        types = _VERBATIM | {"timestamp", "timestamptz"}
        _require(report, router.prefix + PLACEMENT, tables, name, types)
    for side, role in (("key", "KEY"), ("value", "PAYLOAD")):
        name, converter = router.columns[role], converters[side]
        if converter:
            types = _BY_CONVERTER[converter]
            _require(report, router.option_of(role), tables, name, types)
        if converter == "json_schema":
            _set_schema(report, side, {table.columns[name] for table in tables})


def _require(
    report: Report,
    option: str,
    tables: Sequence[Table],
    name: str,
    types: Collection[str],
) -> None:
    for table in tables:
        found = table.columns[name].type if name in table.columns else "missing"
        if found not in types:
            column = f"{table.name}.{name} ({found})"
            report.reject(
                option, f"walferry cannot encode {column} like this connector"
            )
        mode, same = {
            "bytea": ("binary.handling.mode", ("bytes",)),
            "timestamp": ("time.precision.mode", ("adaptive", "microseconds")),
        }.get(found, ("", ()))
        if mode in report.options and not report.get(mode).lower().startswith(same):
            report.reject(mode, f"column {name} needs `{same[0]}`")


def _set_schema(report: Report, side: str, columns: set[Column]) -> None:
    """Nullability and default are part of each record, and the WAL has neither."""
    option, setting = f"{side} schema", f"CDC_RECORD__{side.upper()}_SCHEMA"
    schemas = {_schema(column) for column in columns}
    if len(schemas) > 1:
        report.reject(option, "it differs between the tables: use a relay for each")
    elif schema := schemas.pop():
        report.translate(option, **{setting: schema})
    else:
        report.reject(
            option,
            "it cannot be derived from the column's default: import with"
            f" schemas.enable=false, then set CDC_RECORD__{side.upper()}_FORMAT="
            f"json_schema and {setting} from an existing record",
        )


def _schema(column: Column) -> str:
    """Return a column's Connect schema; empty if its default is not understood."""
    plain = schema_of(ColumnType.of(column.type), is_optional=column.is_nullable)
    if column.default is None:
        return plain
    literal = _LITERAL.fullmatch(column.default)
    default: str | int
    if literal and column.type != "bytea":
        text = literal[2] or literal[1]
        default = int(text) if column.type in _INTEGERS else text
    elif column.type == "uuid" and column.default.endswith("()"):
        default = _ZERO_UUID
    elif column.type in _INTEGERS and column.default.startswith("nextval("):
        default = 0
    else:
        return ""
    return json.dumps(json.loads(plain) | {"default": default}, separators=(",", ":"))
