"""Reads the heartbeats of a relay's processes from pg_stat_activity."""

import asyncio
import json
import time
from contextlib import suppress
from typing import Final

from cdc.audit.heartbeat import (
    CHANGE_S,
    FIELDS,
    INTERVAL_S,
    RESERVED_CONNECTIONS,
    Heartbeat,
    prefix_of,
)
from walferry_base.postgres import Connection, connect
from walferry_base.postgres.pooled import PooledConnection
from walferry_base.text import sql_identifier
lazy from cdc.relay.config import RelayConfig

_FETCH_S: Final = 5.0
_SAMPLE_S: Final = 0.05
_HEARTBEATS: Final = """
SELECT query, extract(epoch FROM clock_timestamp() - query_start)::float8
  FROM pg_catalog.pg_stat_activity
 WHERE datname = current_database() AND starts_with(query, %s)
 ORDER BY query_start
"""
# Postgres hides the state of another role's session, as it does the query.
_SESSION_STATE: Final = """
SELECT state, current_user, usename FROM pg_catalog.pg_stat_activity WHERE pid = %s
"""


async def read_heartbeats(
    connection: Connection, config: RelayConfig
) -> list[Heartbeat]:
    """Return the latest heartbeat of each process of this relay."""
    # A pooler shares server sessions among clients, so a heartbeat may be visible only
    # briefly, or outlive its process. Our transaction pins one session, so that our own
    # queries do not overwrite a heartbeat.
    is_pooled = isinstance(connection, PooledConnection)
    began_at = time.monotonic()
    deadline = began_at + is_pooled * (INTERVAL_S + 4 * CHANGE_S)
    prefix, found = prefix_of(config), {}
    await connection.run("BEGIN")
    while True:
        for query, age_s in await connection.rows(_HEARTBEATS, [prefix]):
            with suppress(ValueError, TypeError):  # truncated by the server
                facts = json.loads(query.removeprefix(prefix))
                # Another release may report other fields.
                known = {name: facts[name] for name in FIELDS if name in facts}
                beat = Heartbeat(**known, age_s=age_s)
                if not is_pooled or age_s <= time.monotonic() - began_at:
                    found[beat.host, beat.pid] = beat
        if time.monotonic() >= deadline:
            break
        await asyncio.sleep(_SAMPLE_S)
        await connection.run("SELECT pg_catalog.pg_stat_clear_snapshot()")
    await connection.run("COMMIT")
    return [found[process] for process in sorted(found)]


async def fetch_heartbeats(config: RelayConfig) -> list[Heartbeat]:
    """Read the heartbeats on a new connection; raise PostgresError or TimeoutError."""
    async with asyncio.timeout(_FETCH_S):
        connection = await connect(config.target, timeout_s=_FETCH_S)
    try:
        async with connection.within(_FETCH_S):
            return await read_heartbeats(connection, config)
    finally:
        await connection.close()


async def explain_missing(connection: Connection, pid: int) -> tuple[str, str]:
    """Return why the relay with backend ``pid`` shows no heartbeat, and the remedy."""
    match await connection.row(_SESSION_STATE, [pid]):
        case (None, ours, theirs) if ours != theirs:
            return (
                f"role {ours} cannot see the sessions of role {theirs}",
                f"GRANT pg_monitor TO {sql_identifier(ours)};",
            )
        case ("disabled", _, theirs):
            turn_on = f"ALTER ROLE {sql_identifier(theirs)} SET track_activities = on;"
            return "track_activities is off", f"{turn_on} then restart the relay"
    return "pg_stat_activity shows no heartbeat of it", (
        "try again, or request its /status; it sends none unless"
        f" {RESERVED_CONNECTIONS} connections are free (max_connections, CONNECTION"
        " LIMIT), and a busy pooler can hide it"
    )
