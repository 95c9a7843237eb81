"""Names each column that no record carries, and the setting that would publish it."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from cdc.table.catalog.tables import TIME_TYPES
from cdc.table.requirements.proposal import (
    HEADER_NAMES,
    JSON_TYPES,
    TEXT_TYPES,
    normalized_name,
)
from slots.text import shell_command

if TYPE_CHECKING:
    from collections.abc import Mapping

    from cdc.outbox import EventMapping

_SCHEDULE: Final = re.compile(
    r"(scheduled?|available|deliver|delivery|visible|due|run|execute|delay(ed)?)"
    r"(at|on|for|after|until|time|date|from)?(utc)?"
    r"|(send|publish|process)(at|after)(utc)?|notbefore|eta"
)
_DESTINATION: Final = re.compile(
    r"(queue|channel|subject|stream|topic|destination)(name)?|routingkey"
)
_PARTITION: Final = re.compile(r"(kafka)?partition(id|no|num|number)?")
_INTEGERS: Final = frozenset({"smallint", "integer", "bigint"})
_ORDERING: Final = {"txid": "xid8", "seq": "bigint"}


class Unmapped(NamedTuple):
    """A column that is not published.

    Attributes:
        column: its name.
        setting: the assignment that would publish it, quoted for a shell.
        is_schedule: it probably says when to send the event.

    """

    column: str
    setting: str
    is_schedule: bool


def unmapped_columns(
    types: Mapping[str, str], mapping: EventMapping, topic_setting: str
) -> list[Unmapped]:
    """Return the columns that the mapping does not read, except txid and seq."""
    used = {column.name for column in mapping.layout(types)}
    if _ORDERING.items() <= types.items():
        used |= _ORDERING.keys()
    return [
        Unmapped(
            name,
            _setting(name, kind, mapping, topic_setting),
            kind in TIME_TYPES and bool(_SCHEDULE.fullmatch(normalized_name(name))),
        )
        for name, kind in types.items()
        if name not in used
    ]


def _setting(name: str, kind: str, mapping: EventMapping, topic_setting: str) -> str:
    plain = normalized_name(name)
    if _PARTITION.fullmatch(plain) and kind in _INTEGERS:
        setting, value = "CDC_OUTBOX__COLUMNS__PARTITION", name
    elif _DESTINATION.fullmatch(plain):
        setting, value = topic_setting, f"{{{name}}}"
    elif (
        re.fullmatch(HEADER_NAMES, plain)
        and kind in JSON_TYPES | TEXT_TYPES
        and mapping.detects_headers
    ):
        setting, value = "CDC_OUTBOX__COLUMNS__HEADERS", name
    else:
        # W3C trace context has lower-case names, and id and type are reserved.
        header = plain if plain in {"traceparent", "tracestate"} else name
        header = f"row_{header}" if header in {"id", "type"} else header
        existing = {one: template.text for one, template in mapping.record_headers}
        setting = "CDC_RECORD__HEADERS"
        value = json.dumps(existing | {header: f"{{{name}}}"}, ensure_ascii=False)
    return f"{setting}={shell_command(value)}"
