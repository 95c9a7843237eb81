"""Test helpers that inspect the events a service has emitted."""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from walferry import sqlite
from walferry.amqp import PREBUILT_HEADER
from walferry.close_guard import PendingRow, unwatch
from walferry.connections import Query, is_sqlite, run
from walferry.outbox import TABLE, has_bytea_payload, quoted
from walferry.session_hooks import resolved

if TYPE_CHECKING:
    from collections.abc import Mapping

    from walferry.connections import Rows, Steps

_ANY: Final = object()
_JSON: Final = "application/json"


@dataclass(frozen=True, slots=True, kw_only=True)
class Emitted:
    """A row of the outbox table. A task's type is its name, and its key is its id."""

    id: str
    aggregate_type: str
    key: str
    type: str
    payload: Any
    headers: Mapping[str, Any]

    @property
    def args(self) -> list[Any]:
        """The positional arguments of a task that was serialized as JSON."""
        return list(self._call()[0])

    @property
    def kwargs(self) -> dict[str, Any]:
        """The keyword arguments of a task that was serialized as JSON."""
        return dict(self._call()[1])

    def _call(self) -> Any:
        message = self.headers.get(PREBUILT_HEADER, {})
        content_type = message.get("properties", {}).get("content_type")
        if message.get("body") != "text" or content_type not in {None, _JSON}:
            raise AttributeError(f"{self.type} is not an uncompressed JSON task")
        if content_type is None:  # Dramatiq
            body = json.loads(self.payload)
        else:
            from kombu.utils.json import loads  # restores UUIDs, dates and decimals

            body = loads(self.payload)
        return (body["args"], body["kwargs"]) if isinstance(body, dict) else body


def emitted(connection: Any, *, table: str = TABLE) -> Any:
    """Return the events that are visible to the connection, oldest first.

    They include those of its open transaction, so a test need not commit. Await the
    call if the connection is asynchronous.
    """
    return _inspect(connection, _read(table))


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
    return _inspect(connection, _only(event_type, key, payload, table))


def _inspect(connection: Any, steps: Steps[Any]) -> Any:
    unwatch(connection)
    session = resolved(connection)
    if not hasattr(session, "sync_session"):
        return run(connection, steps, autocommit=True)

    async def flush_first() -> Any:
        # An AsyncSession holds its tasks until it flushes.
        if any(isinstance(added, PendingRow) for added in session.new):
            await session.flush()
        return await run(session, steps, autocommit=True)

    return flush_first()


def _read(table: str) -> Steps[list[Emitted]]:
    if (yield from is_sqlite()):
        rows = yield from sqlite.read(quoted(table))
        rows = [(str(UUID(event_id)), *rest) for event_id, *rest in rows]
    else:
        rows = yield from _postgres_rows(table)
    return [
        Emitted(
            id=row[0],
            aggregate_type=row[1],
            key=row[2],
            type=row[3],
            payload=_payload(row[4]),
            headers=json.loads(row[5] or "{}"),
        )
        for row in rows
    ]


def _postgres_rows(table: str) -> Steps[Rows]:
    is_bytea = yield from has_bytea_payload(table)
    payload = "payload" if is_bytea else "CAST(payload AS text)"
    return (
        yield Query(
            "SELECT CAST(id AS text), aggregatetype, aggregateid, type,"
            # to_jsonb tolerates Debezium's table, which lacks headers and created_at.
            f" {payload}, to_jsonb(o) ->> 'headers'"
            f" FROM {quoted(table)} AS o"
            # Within a transaction, the ids from emit() increase.
            " ORDER BY CAST(to_jsonb(o) ->> 'created_at' AS timestamptz), id"
        )
    )


def _payload(stored: Any) -> Any:
    if isinstance(stored, str):
        return json.loads(stored)
    return None if stored is None else bytes(stored)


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
            f" outbox:{listed}{_eager_hint(event_type)}"
        )
    return fitting[0]


def _eager_hint(name: str) -> str:
    app = getattr(sys.modules.get("celery"), "current_app", None)
    if app is None or not app.conf.task_always_eager or name not in app.tasks:
        return ""
    return "\nWith task_always_eager, Celery runs a task at once and stores nothing."
