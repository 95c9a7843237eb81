"""Retries parked messages: all of them for an operator, or those that are due."""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Final

from walferry.connections import Query
from walferry.inbox import failures
from walferry.inbox.message import Arrival
from walferry.transactions import committed

if TYPE_CHECKING:
    from walferry.connections import Rows, Steps
    from walferry.inbox.processing import Outcome, Processor

_MAX_PAUSE_S: Final = 300.0
# The first message of each key, once its pause is over. The pause begins at 2 s and
# doubles with each failure. A row whose event another consumer has applied is due too,
# which removes it.
_DUE: Final = f"""
SELECT event_id FROM (
    SELECT event_id, ordered_by, topic, attempts, error, failed_at, number,
        row_number() OVER (PARTITION BY ordered_by ORDER BY number) AS place
    FROM {{failed}} WHERE consumer = $1 AND {failures.IS_LISTED}
) AS f
WHERE (place = 1 OR ordered_by IS NULL OR NOT CAST($2 AS boolean))
    AND (CAST($3 AS text[]) IS NULL OR topic = ANY (CAST($3 AS text[])))
    AND CASE
        WHEN starts_with(error, '{failures.PERMANENT}') THEN (
            SELECT true FROM {{taken}} WHERE consumer = $1 AND event_id = f.event_id
        )
        ELSE attempts = 0 OR failed_at <= pg_catalog.now() - interval '1 s' * least(
            2 ^ least(greatest(attempts - CAST($4 AS int) + 1, 1), 30),
            CAST($5 AS float8)
        )
    END
ORDER BY failed_at, number LIMIT 1000
"""  # noqa: S608 - composed from constants


async def retry_all(processor: Processor) -> int:
    """Try each parked message once, in order; return how many were applied."""
    processor.require_no_transaction()
    blocked: set[tuple[str, str]] = set()
    total = 0
    # Repeat, because a running consumer keeps parking new messages until all parked
    # messages of their key are applied.
    while applied := await _retry_pass(processor, blocked):
        total += applied
    return total


async def _retry_pass(processor: Processor, blocked: set[tuple[str, str]]) -> int:
    applied, inbox = 0, (processor.tables, processor.consumer)
    listing = failures.parked_ids(*inbox)
    for event_id, key in await committed(processor.database, listing):
        is_keyed = processor.by_key and key is not None
        queue = ("key", key) if is_keyed else ("id", event_id)
        if queue in blocked:
            continue
        lookup = failures.find(*inbox, event_id)
        if message := await committed(processor.database, lookup):
            try:
                outcome = await processor.attempt(Arrival(event_id, message))
            except Exception as error:  # noqa: BLE001 - raised again, unless transient
                await processor.tolerate(error, event_id, needs_database=True)
                outcome = "parked"
            applied += outcome == "applied"
            if outcome == "parked":
                blocked.add(queue)
    return applied


async def retry_due(
    processor: Processor,
    topics: set[str] | None = None,
    max_pause_s: float = inf,
    time_limit_s: float = inf,
) -> int:
    """Try the messages whose pause is over, and those that waited behind them.

    Returns how many were applied. A transient error, such as an outage of the database,
    ends the pass early.
    """
    processor.require_no_transaction()
    applied, inbox = 0, (processor.tables, processor.consumer)
    try:
        due = await committed(processor.database, _due(processor, topics, max_pause_s))
        deadline = monotonic() + time_limit_s
        for (event_id,) in due:
            lookup = failures.find(*inbox, event_id)
            while message := await committed(processor.database, lookup):
                if topics is not None and message.topic not in topics:
                    break
                outcome = await _retry(processor, Arrival(message.event_id, message))
                applied += outcome == "applied"
                if monotonic() > deadline:
                    return applied
                if outcome != "applied":
                    break
                lookup = failures.find_waiting(*inbox, message.ordered_by)
    except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
        await processor.tolerate(error)
    return applied


async def _retry(processor: Processor, arrival: Arrival) -> Outcome | None:
    try:
        return await processor.attempt(arrival)
    except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
        await processor.tolerate(error, arrival.event_id)
        # The message is parked already, so counting this only lengthens its pause.
        count = failures.count_failure(
            processor.tables, processor.consumer, arrival, failures.describe(error), 1
        )
    await committed(processor.database, count)
    return "parked"


def _due(
    processor: Processor, topics: set[str] | None, max_pause_s: float
) -> Steps[Rows]:
    values = (
        processor.consumer,
        processor.by_key,
        None if topics is None else list(topics),
        processor.attempts,
        min(max_pause_s, _MAX_PAUSE_S),
    )
    return (yield Query(_DUE.format(**processor.tables._asdict()), values))
