"""Refuses a consumer that may yet apply an event whose outbox row is gone.

A fill cannot record such an event's id, so it would be applied on top of the copy.
Among the inbox's stored events, that check is exact. For those in the broker, neither
database has a trace, so it relies on order: once the consumer has received an event,
no earlier one of that partition is left. It therefore requires the newest events, and
cannot notice a lagging partition that has none of them.
"""

# ruff: noqa: S608 - statements are composed from constants

import json
import logging
import time
from contextlib import suppress
from math import inf
from typing import Any, Final
from uuid import UUID

from walferry.connections import Query, Rows, Steps
from walferry.errors import UsageError
from walferry.inbox import states
from walferry.inbox.filling.outbox_index import IS_PAST, IS_SELECTED, Selection
from walferry.inbox.processing.repeating import sleep
from walferry.transactions import committed
lazy from walferry.inbox.tables import Store

PATIENCE_S = 30.0
"""How long to wait for a consumer that receives none of the events that it lacks."""

_POLL_S: Final = 0.2
_SAMPLE: Final = 10_000
# Rows that are older than the column have the txid 0, and no order.
_NEWEST: Final = f"""
SELECT CAST(id AS text), CAST(aggregateid AS text) FROM {{outbox}}
WHERE {IS_SELECTED} AND txid > '0' AND {IS_PAST}
ORDER BY txid DESC, seq DESC LIMIT {_SAMPLE}
"""
# Subqueries, because a join could scan the whole inbox. A discarded event may not have
# arrived, so it proves nothing, and is left out.
_RECEIVED: Final = f"""
SELECT id, date_part('epoch', coalesce(
    (SELECT taken_at FROM {{taken}} WHERE consumer = $1 AND event_id = id),
    (SELECT failed_at FROM {{failed}} WHERE consumer = $1 AND event_id = id)
))
FROM unnest(string_to_array(CAST($2 AS text), ',')) AS given (id)
WHERE (
    SELECT true FROM {{taken}}
    WHERE consumer = $1 AND event_id = '{states.DISCARDED}' || id
) IS NULL
"""
_STORED: Final = f"""
SELECT event_id, key FROM {{failed}} AS f
WHERE consumer = $1 AND {states.type_as_json("f")} = ANY (CAST($2 AS text[])) AND (
    SELECT true FROM {{taken}} WHERE consumer = $1 AND event_id = f.event_id
) IS NULL
"""
_IN_OUTBOX: Final = """
SELECT CAST(id AS text) FROM {outbox}
WHERE id = ANY (CAST(string_to_array(CAST($1 AS text), ',') AS uuid[]))
"""
_OVERRIDE: Final = (
    "Pass is_caught_up=True only if the outbox still has every event that the consumer"
    " can yet receive, as when 'cdc consumers' shows none unread"
)

_log: Final = logging.getLogger("walferry.inbox")


def newest_events(selection: Selection) -> Steps[Rows]:
    """Return the id and key of the newest selected events, the newest first."""
    if rows := (yield selection.query(_NEWEST)):
        return rows
    raise UsageError(
        f"the outbox has no event of {selection.aggregate_type!r} with the types"
        f" {selection.types}, so nothing shows that the consumer has caught up: check"
        f" those names, or wait for an event. {_OVERRIDE}"
    )


async def wait_for_consumer(database: Any, store: Store, newest: Rows) -> None:
    """Return once the consumer has received these events; raise if it stands still."""
    ids = ",".join(event_id for event_id, _ in newest)
    query = Query(store.sql(_RECEIVED), (store.consumer, ids))
    fewest, deadline = inf, inf
    while lacking := _lacking(newest, dict(await committed(database, _rows(query)))):
        if fewest == inf:
            _log.info("fill() waits for consumer %r to catch up", store.consumer)
        if len(lacking) < fewest:
            fewest, deadline = len(lacking), time.monotonic() + PATIENCE_S
        if time.monotonic() > deadline:
            raise UsageError(
                f"consumer {store.consumer!r} has not received {len(lacking)} of the"
                f" newest events, such as {lacking[-1]}. It is stopped or behind, has"
                " another name, ignores one of the types, skips them as older than its"
                " since=, or has lost them; or the relay has not published them, as"
                f" 'cdc trace {lacking[-1]}' shows. {_OVERRIDE}"
            )
        await sleep(database, _POLL_S)


def _lacking(newest: Rows, received_at: dict[str, float | None]) -> list[str]:
    """Return the events that may still be in the broker, the newest first."""
    if not (newest := [row for row in newest if row[0] in received_at]):
        raise UsageError(
            "all of the newest events are discarded, so nothing shows that the consumer"
            f" has caught up: wait for another event. {_OVERRIDE}"
        )
    received = [
        (at, -place)
        for place, (event_id, _) in enumerate(newest)
        if (at := received_at[event_id]) is not None
    ]
    # The broker may never have offered what is older than the first to arrive. That
    # need not be the oldest in the inbox, which an earlier fill may have recorded.
    end = -min(received)[1] if received else len(newest)
    lacking, passed = [], set()
    for event_id, key in newest[:end]:
        if received_at[event_id] is not None:
            passed.add(key)
        elif key not in passed:
            lacking.append(event_id)
    return lacking


async def stored_without_row(
    database: Any, producer: Any, store: Store, selection: Selection
) -> dict[str | None, str]:
    """Return, by key, an event that the inbox has stored, and the outbox has not."""
    types = [json.dumps(name) for name in (*selection.types, None)]
    query = Query(store.sql(_STORED), (store.consumer, types))
    keys: dict[str, bytes | None] = dict(await committed(database, _rows(query)))
    if ids := ",".join(filter(_is_uuid, keys)):
        query = Query(_IN_OUTBOX.format(outbox=selection.outbox), (ids,))
        for (event_id,) in await committed(producer, _rows(query)):
            keys.pop(event_id, None)
    return {_key_text(key): event_id for event_id, key in keys.items()}


def require_none_stored(without_row: dict[str | None, str], keys: list[str]) -> None:
    """Refuse keys that have such an event. One without a key may belong to any."""
    for key in without_row.keys() & {None, *keys} if without_row else ():
        raise UsageError(
            f"the inbox has stored the event {without_row[key]} of the key {key!r},"
            " which has no outbox row, and so would be applied on top of the copy:"
            " resolve it first, with 'walferry inbox retry' or 'walferry inbox discard'"
        )


def _key_text(key: bytes | None) -> str | None:
    """Decode a record's key, which the relay may have written as a JSON string."""
    if key is None:
        return None
    text = bytes(key).decode(errors="replace")
    with suppress(ValueError):
        return str(json.loads(text)) if text.startswith('"') else text
    return text


def _is_uuid(text: str) -> bool:
    try:
        return str(UUID(text)) == text
    except ValueError:
        return False


def _rows(query: Query) -> Steps[Rows]:
    return (yield query)
