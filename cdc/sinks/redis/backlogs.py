"""Counts the entries of a stream that a consumer group has not acknowledged.

Redis's own ``lag`` leaves out those that were delivered and are still pending.
"""

from collections.abc import Mapping
from typing import Any

from cdc.sinks.backlogs import COUNTED, Backlog
from cdc.sinks.redis.entry import FIRST_COUNT, EntryId, next_count
lazy from cdc.sinks.redis.connection import Connection


async def read_backlog(
    connection: Connection,
    topic: str,
    stream: Mapping[bytes, Any],
    group: Mapping[bytes, Any],
) -> Backlog:
    """Return a group's backlog, given what ``XINFO`` says of it and of its stream."""
    name = group[b"name"].decode(errors="replace")
    pending, oldest, *_ = await connection.ask("XPENDING", topic, group[b"name"])
    if _may_have_lost(stream, group, oldest):
        return Backlog(name, topic, reason="entries that it may need were trimmed")
    start, count, new = group[b"last-delivered-id"], FIRST_COUNT, 0
    end = stream[b"last-generated-id"]
    while new <= COUNTED and (
        entries := await connection.ask(
            "XRANGE", topic, b"(" + start, end, "COUNT", count
        )
    ):
        oldest, new = oldest or entries[0][0], new + len(entries)
        start, count = entries[-1][0], next_count(entries, count)
    is_estimate = new > COUNTED and start != end
    if is_estimate:
        new = max(new, group[b"lag"] or 0)
    oldest_ms = EntryId.parse(oldest).time_ms if oldest else None
    # Redis has no count before a group's first read, and can lose it after an XDEL.
    is_counted = None not in (group[b"entries-read"], group[b"lag"])
    progress = group[b"entries-read"] - pending if is_counted else None
    return Backlog(
        name, topic, pending + new, is_estimate, oldest_ms, progress=progress
    )


def _may_have_lost(
    stream: Mapping[bytes, Any],
    group: Mapping[bytes, Any],
    oldest_pending: bytes | None,
) -> bool:
    if stream[b"first-entry"]:
        first: int = EntryId.parse(stream[b"first-entry"][0])
    else:
        first = EntryId.parse(stream[b"last-generated-id"]) + 1
    if oldest_pending and EntryId.parse(oldest_pending) < first:
        return True
    # Redis does not know entries-read until a group has read from where it was put.
    trimmed = stream[b"entries-added"] - stream[b"length"]
    is_before = EntryId.parse(group[b"last-delivered-id"]) + 1 < first
    return is_before and bool((group[b"entries-read"] or 0) < trimmed)
