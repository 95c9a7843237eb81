"""An outbox row, made of what a service says of an event. Pure."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from dataclasses import asdict, is_dataclass
from datetime import date, datetime
from datetime import time as time_of_day
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from walferry.errors import UsageError
from walferry.storable import (
    check_json,
    check_raw_json,
    check_size,
    check_text,
    reject_depth,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

BINARY: Final = (bytes, bytearray, memoryview)

# By default the relay stops at an event whose topic is illegal, and all others wait.
_IN_A_TOPIC: Final = re.compile(r"[A-Za-z0-9._-]{1,200}")


class OutboxRow(NamedTuple):
    """The columns of the outbox table, as text that Postgres casts."""

    id: str
    aggregatetype: str
    aggregateid: str
    type: str
    payload: str | bytes | None
    headers: str | None


def outbox_row(
    aggregate_type: str,
    key: object,
    type_: str,
    payload: object,
    headers: Mapping[str, object] | None,
    event_id: UUID | str | None,
) -> OutboxRow:
    """Make the row of an event.

    Raises UsageError for what could not be published.
    """
    if key is None:
        raise UsageError(
            f"event {type_!r} has the key None. If it is the id of a new row, write"
            " that row first: session.flush() in SQLAlchemy, save() in Django"
        )
    about = _name(aggregate_type, "aggregate type")
    if _IN_A_TOPIC.fullmatch(about) is None:
        raise UsageError(
            f"the aggregate type is {about!r:.80}, but it becomes part of the topic"
            " name: use only ASCII letters, digits and . _ -"
        )
    carried = trace_headers() | dict(headers or {})
    return OutboxRow(
        _event_id(event_id),
        about,
        _name(key, "key"),
        _name(type_, "type"),
        _jsonb(payload, "the payload"),
        _jsonb(carried, "a header") if carried else None,
    )


def raw_payload(payload: bytes, *, is_bytea: bool) -> str | bytes | None:
    """Validate a payload of bytes, and return it as the column takes it."""
    if is_bytea:
        check_size(len(payload), "the payload")
        return payload
    try:
        return _jsonb(payload, "the payload")
    except UsageError as exc:
        raise UsageError(
            f"{exc}. For a binary format such as Avro, use an outbox table whose"
            " payload column is bytea"
        ) from None


def _event_id(given: UUID | str | None) -> str:
    try:
        return str(UUID(str(given)) if given else new_id())
    except ValueError:
        raise UsageError(f"event_id must be a UUID, not {given!r:.80}") from None


def _jsonb(value: object, what: str) -> str | None:
    """Return JSON that Postgres can store."""
    text = json_text(value, what)
    if text is not None:
        is_raw = isinstance(value, BINARY)
        (check_raw_json if is_raw else check_json)(text, what)
    return text


def _name(value: object, what: str) -> str:
    """Return a name or a number as text."""
    if value is None or isinstance(value, BINARY):
        raise UsageError(f"the {what} is {value!r}, but must be a string or a number")
    # A driver may take the name of an Enum for it, and str() that of its class, too.
    text = str(value.value if isinstance(value, Enum) else value)
    check_text(text, f"the {what}")
    return text


def new_id() -> UUID:
    """Return a UUID of version 7: a later one is greater, as far as the clock goes.

    So new rows are neighbours in the index. Random ones would have Postgres write a
    whole page to the WAL for nearly every row after a checkpoint.
    """
    milliseconds, rest = divmod(time.time_ns(), 1_000_000)
    fraction = rest * 4096 // 1_000_000
    random = int.from_bytes(os.urandom(8), "big") >> 2
    return UUID(int=milliseconds << 80 | 7 << 76 | fraction << 64 | 2 << 62 | random)


def json_text(value: object, what: str) -> str | None:
    """Return a value as JSON; bytes are JSON already, and None is SQL's NULL."""
    if value is None:
        return None
    try:
        if isinstance(value, BINARY):
            return bytes(value).decode()
        return json.dumps(
            value,
            default=_plain,
            ensure_ascii=False,
            allow_nan=False,
            separators=(",", ":"),
        )
    except RecursionError:
        reject_depth(what)
    except (TypeError, ValueError) as exc:
        raise UsageError(f"{what} cannot be written as JSON: {exc}") from exc


def _plain(value: Any) -> object:
    """Return what stands in JSON for a value that it has no type for."""
    if hasattr(value, "model_dump"):  # pydantic
        return value.model_dump(mode="json")
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value)
    if isinstance(value, (datetime, date, time_of_day)):
        return value.isoformat()
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, (UUID, Decimal)):
        return str(value)
    raise TypeError(f"{type(value).__name__} is not JSON serializable")


def trace_headers() -> dict[str, object]:
    """Return the current trace, where the service uses OpenTelemetry."""
    # Only a service that has imported it can have a trace.
    propagate = sys.modules.get("opentelemetry.propagate")
    carrier: dict[str, object] = {}
    if propagate is not None:
        propagate.inject(carrier)
    return carrier
