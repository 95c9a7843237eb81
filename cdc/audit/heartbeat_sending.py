"""Repeats a relay process's heartbeat, on a connection of its own."""

import asyncio
import json
import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NoReturn

import psycopg
import structlog

from cdc.audit.heartbeat import (
    CHANGE_S,
    FIELDS,
    INTERVAL_S,
    RESERVED_CONNECTIONS,
    STALE_S,
    prefix_of,
)
from cdc.runtime.relay_states import State
from slots.state.slot import RELAY_SESSION
from walferry_base.errors import PostgresError
from walferry_base.postgres import Connection, connect
from walferry_base.redaction import redacted
lazy from cdc.relay.config import RelayConfig

_RECONNECT_S: Final = 5.0
_QUERY_BYTES: Final = 1023
"""What pg_stat_activity keeps of a query by default (track_activity_query_size)."""

_FREE_CONNECTIONS: Final = """
SELECT LEAST(NULLIF(r.rolconnlimit, -1) - (SELECT count(*) FROM pg_stat_activity
                                            WHERE usesysid = r.oid),
             NULLIF(d.datconnlimit, -1) - (SELECT count(*) FROM pg_stat_activity
                                            WHERE datid = d.oid),
             current_setting('max_connections')::int
                 - current_setting('superuser_reserved_connections')::int
                 - (SELECT count(datid) FROM pg_stat_activity))
  FROM pg_roles r, pg_database d
 WHERE r.rolname = session_user AND d.datname = current_database()
"""

_log = structlog.get_logger("cdc.audit")


async def send_heartbeats(
    config: RelayConfig,
    status: Callable[[], Mapping[str, object]],
    secrets: Sequence[str],
) -> NoReturn:
    """Keep this process's status visible to ``cdc status``, until cancelled.

    The status is a comment in a repeated query, which ``pg_stat_activity`` shows.
    """
    name = f"{RELAY_SESSION}{config.source.slot}"
    target = replace(config.target, application_name=name)
    # Let the relay connect first, in case the server is short of connections.
    await asyncio.sleep(CHANGE_S)
    while True:
        follows = False
        try:
            # If the relay gets its connections back first, follow it at once.
            follows = status()["state"] != State.STREAMING
            connection = await connect(target)
            try:
                ((free,),) = await connection.rows(_FREE_CONNECTIONS)
                if free >= RESERVED_CONNECTIONS:
                    follows = True
                    await _send(connection, prefix_of(config), status, secrets)
            finally:
                await connection.close()
        except PostgresError as exc:
            _log.debug("heartbeat_failed", reason=str(exc))
        except Exception as exc:  # noqa: BLE001 - must never stop the relay
            _log.error("heartbeat_failed", reason=type(exc).__name__)
            follows = False
        await _pause(status, ends_if_streaming=follows)


async def _pause(
    status: Callable[[], Mapping[str, object]], *, ends_if_streaming: bool
) -> None:
    for _ in range(round(_RECONNECT_S / CHANGE_S)):
        await asyncio.sleep(CHANGE_S)
        if ends_if_streaming and status()["state"] == State.STREAMING:
            return


async def _send(
    connection: Connection,
    prefix: str,
    status: Callable[[], Mapping[str, object]],
    secrets: Sequence[str],
) -> NoReturn:
    process = {"host": socket.gethostname(), "pid": os.getpid()}
    sent, due_at = None, 0.0
    while True:
        facts = {**status(), **process}
        state = facts["state"], facts["ready"]
        if state != sent or time.monotonic() >= due_at:
            async with connection.within(STALE_S):
                # A pooled connection's own cursor would make COMMIT the last query.
                cursor = psycopg.AsyncCursor(connection)
                await cursor.execute(_query(prefix, facts, secrets), prepare=False)
            sent, due_at = state, time.monotonic() + INTERVAL_S
        await asyncio.sleep(CHANGE_S)


def _query(prefix: str, status: Mapping[str, Any], secrets: Sequence[str]) -> bytes:
    """Build the heartbeat: a query whose ``--`` comment holds the status as JSON.

    The JSON has no line breaks, so its content cannot escape from the comment.
    """
    facts = {name: status[name] for name in FIELDS if name in status}
    reason, remedy = (redacted(facts[name], secrets) for name in ("reason", "remedy"))
    # If the query is too long, shorten the reason. Drop the remedy rather than truncate
    # it, because a partial command is worse than none.
    for texts in (
        {"reason": reason, "remedy": remedy},
        {"reason": reason[:200], "remedy": remedy},
        {"reason": reason[:500], "remedy": ""},
    ):
        query = prefix + json.dumps(facts | texts, separators=(",", ":"))
        if len(query) <= _QUERY_BYTES:
            return query.encode()
    return (prefix + json.dumps(facts | {"reason": reason[:40], "remedy": ""})).encode()
