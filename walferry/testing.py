"""Test helpers that inspect the events a service has emitted."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from walferry.close_guard import unwatch
from walferry.connections import Query, run
from walferry.outbox import TABLE, has_bytea_payload, quoted

if TYPE_CHECKING:
    from collections.abc import Mapping

    from walferry.connections import Steps

_ANY: Final = object()


@dataclass(frozen=True, slots=True, kw_only=True)
class Emitted:
    """A row of the outbox table."""

    id: str
    aggregate_type: str
    key: str
    type: str
    payload: Any
    headers: Mapping[str, Any]


def emitted(connection: Any, *, table: str = TABLE) -> Any:
    """Return the events that are visible to the connection, oldest first.

    They include those of its open transaction, so a test need not commit. Await the
    call if the connection is asynchronous.
    """
    unwatch(connection)
    return run(connection, _read(table), autocommit=True)


def assert_emitted(
    connection: Any,
    event_type: str,
    *,
    key: object = _ANY,
    payload: object = _ANY,
    table: str = TABLE,
) -> Any:
    """Assert that exactly one event matches, and return it.

    An omitted key or payload matches any. Await the call if the connection is
    asynchronous.
    """
    unwatch(connection)
    return run(connection, _only(event_type, key, payload, table), autocommit=True)


def _read(table: str) -> Steps[list[Emitted]]:
    is_bytea = yield from has_bytea_payload(table)
    payload, parse = (
        ("payload", bytes) if is_bytea else ("CAST(payload AS text)", json.loads)
    )
    rows = yield Query(
        "SELECT CAST(id AS text), aggregatetype, aggregateid, type,"
        # to_jsonb tolerates Debezium's table, which lacks headers and created_at.
        f" {payload}, to_jsonb(o) ->> 'headers'"
        f" FROM {quoted(table)} AS o"
        # Within a transaction, the ids from emit() increase.
        " ORDER BY CAST(to_jsonb(o) ->> 'created_at' AS timestamptz), id"
    )
    return [
        Emitted(
            id=row[0],
            aggregate_type=row[1],
            key=row[2],
            type=row[3],
            payload=None if row[4] is None else parse(row[4]),
            headers=json.loads(row[5] or "{}"),
        )
        for row in rows
    ]


def _only(event_type: str, key: object, payload: object, table: str) -> Steps[Emitted]:
    found = yield from _read(table)
    fitting = [
        event
        for event in found
        if event.type == event_type
        and (key is _ANY or event.key == str(key))
        and (payload is _ANY or event.payload == payload)
    ]
    if len(fitting) != 1:
        listed = "".join(f"\n  {event}" for event in found) or " nothing"
        raise AssertionError(
            f"expected 1 matching {event_type!r} event, found {len(fitting)}. In the"
            f" outbox:{listed}"
        )
    return fitting[0]
