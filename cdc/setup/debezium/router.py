"""The outbox event router: which columns become topic, key, value and headers."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from cdc.errors import SettingsError
from cdc.outbox import check_topic
from cdc.outbox.headers import is_reserved
from cdc.outbox.topic import TABLE_FIELDS
from cdc.setup.debezium.converters import is_class
from cdc.setup.debezium.files import items

if TYPE_CHECKING:
    from collections.abc import Collection

    from cdc.setup.debezium.report import Report, Value

PLACEMENT: Final = "table.fields.additional.placement"
_ROUTER: Final = "io.debezium.transforms.outbox.EventRouter"
_COLUMNS: Final = {
    "ID": ("table.field.event.id", "id"),
    "AGGREGATE_TYPE": ("route.by.field", "aggregatetype"),
    "KEY": ("table.field.event.key", "aggregateid"),
    "PAYLOAD": ("table.field.event.payload", "payload"),
    "TIMESTAMP": ("table.field.event.timestamp", ""),
}
_WHOLE_VALUE: Final = re.compile(r"\^?\((?:\?P?<(\w+)>)?\.[*+]\)\$?")
_UNUSED: Final = {
    "type": "walferry is an outbox router",
    "table.field.event.type": "the router does not publish it without a placement",
    "table.field.event.schema.version": "it only applies to envelopes",
    "table.op.invalid.behavior": "updates are not published",
    "debezium.op.invalid.behavior": "updates are not published",
}


@dataclass(slots=True)
class Router:
    """The router of a connector.

    Attributes:
        prefix: of its options.
        columns: by role, as the settings name it.
        headers: column by header name.

    """

    prefix: str
    columns: dict[str, str] = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)

    def option_of(self, role: str) -> str:
        """Return the option that names a column."""
        return self.prefix + _COLUMNS[role][0]


def translate_router(report: Report) -> Router:
    """Translate columns and topic, and reject every other transformation."""
    router = _find(report)
    for role, (option, default) in _COLUMNS.items():
        column = report.get(router.prefix + option, default)
        if column:
            router.columns[role] = column
            setting = {f"CDC_OUTBOX__COLUMNS__{role}": _quoted(column)}
            report.translate(router.prefix + option, **setting)
        elif default:
            report.reject(router.prefix + option, "it must name a column")
        else:
            report.omit(router.prefix + option, "it is empty")
    for option, reason in _UNUSED.items():
        report.omit(router.prefix + option, reason)
    old_key, key = (
        router.prefix + "table.field.event.payload.id",
        router.option_of("KEY"),
    )
    if key in report.options or report.get(old_key, "aggregateid") == "aggregateid":
        report.omit(old_key, "table.field.event.key names the key")
    else:
        report.reject(old_key, f"only old releases use it as the key: set {key}")
    _translate_topic(report, router)
    return router


def _find(report: Report) -> Router:
    prefixes = [f"transforms.{name}." for name in items(report.get("transforms"))]
    routers = [one for one in prefixes if is_class(report.get(one + "type"), _ROUTER)]
    if not routers:
        raise SettingsError(
            f"unsupported connector: `transforms` does not include {_ROUTER}",
            hint="walferry replaces outbox connectors, not general change data capture",
        )
    report.omit("transforms", "each transformation has its own line")
    for option in report.undecided("transforms."):
        if not option.startswith(tuple(prefixes)):
            report.omit(option, "`transforms` does not list it")
        elif not option.startswith(routers[0]):
            report.reject(option, "only one EventRouter is supported as transformation")
    return Router(routers[0])


def _translate_topic(report: Report, router: Router) -> None:
    regex = router.prefix + "route.topic.regex"
    whole = _WHOLE_VALUE.fullmatch(report.get(regex, "(?<routedByValue>.*)"))
    option = router.prefix + "route.topic.replacement"
    if whole is None:
        report.reject(regex, "a topic template can only use the column's whole value")
        report.reject(option, "it depends on route.topic.regex")
        return
    report.omit(regex, "it captures the whole value")
    replacement = report.options.get(option, "outbox.event.${routedByValue}")
    parts = re.split(rf"\$(?:[01]|\{{{whole[1]}\}})", replacement)
    literals = [part.replace("\\.", ".") for part in parts]
    if wrong := check_topic("x".join(literals)):
        report.reject(option, f"apart from the regex's group, {wrong}")
    column = _field(report, option, router.columns.get("AGGREGATE_TYPE", ""))
    report.translate(option, CDC_OUTBOX__TOPIC=column.join(literals))


def translate_payload(report: Report, router: Router, converter: str) -> None:
    """Translate tombstones and the expansion of JSON."""
    option = router.prefix + "route.tombstone.on.empty.payload"
    if option in report.options:
        report.translate(option, CDC_RECORD__TOMBSTONE_ON_EMPTY=report.flag(option))
    expand = router.prefix + "table.expand.json.payload"
    is_expanded = report.flag(expand)
    if not is_expanded or converter == "bytes":
        report.omit(expand, "the payload is published as it is")
    elif converter == "json":
        report.translate(expand, CDC_RECORD__VALUE_FORMAT="json_expanded")
    else:
        report.reject(expand, "it needs JsonConverter with schemas.enable=false")
    for name, default in (
        ("table.json.payload.null.behavior", "ignore"),
        ("field.name.adjustment.mode", "none"),
    ):
        option = router.prefix + name
        if is_expanded and report.get(option, default).lower() != default:
            report.reject(option, f"only `{default}` is supported")
        report.omit(option, "it has no effect here")


def translate_placements(
    report: Report, router: Router, existing: Collection[str] | None
) -> None:
    """Translate additional fields, given the columns that exist if they are known."""
    option = router.prefix + PLACEMENT
    strict = router.prefix + "table.field.additional.missing"
    is_strict = report.flag(strict, default=True)
    report.omit(strict, "the import checks the table's columns")
    # Debezium sends only the headers that are placed.
    settings: dict[str, Value] = {
        "CDC_OUTBOX__COLUMNS__TYPE": "",
        "CDC_OUTBOX__COLUMNS__HEADERS": "",
    }
    for entry in items(report.get(option)):
        column, place, alias, *_ = map(str.strip, f"{entry}::".split(":"))
        if existing is not None and column not in existing:
            if is_strict:
                report.reject(option, f"there is no column {column}")
        elif place.lower() == "partition":
            settings["CDC_OUTBOX__COLUMNS__PARTITION"] = _quoted(column)
        elif place.lower() != "header":
            report.reject(option, f"{entry}: only header and partition are supported")
        elif router.headers.setdefault(alias or column, column) != column:
            report.reject(option, f"two columns share the header {alias or column}")
    report.translate(option, **settings | _header_settings(report, router))


def _header_settings(report: Report, router: Router) -> dict[str, Value]:
    option = router.prefix + PLACEMENT
    settings: dict[str, Value] = {}
    templates = {}
    for name, column in router.headers.items():
        if name == "type":
            settings["CDC_OUTBOX__COLUMNS__TYPE"] = _quoted(column)
        elif not is_reserved(name):
            templates[name] = _field(report, option, column)
        elif (name, column) != ("id", router.columns.get("ID")):
            report.reject(option, f"the header {name} is reserved")
    if templates:
        settings["CDC_RECORD__HEADERS"] = templates
        settings["CDC_RECORD__TIME_FORMAT"] = "debezium"
    return settings


def _field(report: Report, option: str, column: str) -> str:
    if column in TABLE_FIELDS or re.search(r"[{}!:\[]", column):
        report.reject(option, f"a template cannot refer to a column named {column}")
    return f"{{{column}}}"


def _quoted(column: str) -> str:
    escaped = column.replace('"', '""')
    return f'"{escaped}"' if re.search('[",]', column) else column
