"""One pass over the stored messages: all of them, or those that are due."""

from walferry.inbox.message import Arrival
from walferry.inbox.processing import failures
from walferry.inbox.stored.due import DueMessages
from walferry.inbox.stored.queries import StoredMessages
from walferry.transactions import committed
lazy from walferry.inbox.processing.single import Processor


async def retry_due(processor: Processor) -> int:
    """Try the messages whose pause is over, and those that waited behind them.

    Returns how many were applied. A transient error, such as an outage of the database,
    ends the pass early.
    """
    processor.require_no_transaction()
    stored = StoredMessages(processor)
    due, applied = DueMessages(processor, stored), 0
    try:
        due.replace(await stored.list_due(1000))
        while due:
            turn = due.start()
            applied += len(due.note(await due.retry(turn)))
            due.end(turn)
    except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
        await processor.tolerate(error)
    return applied


async def retry_all(processor: Processor) -> int:
    """Try each stored message once, in order; return how many were applied."""
    processor.require_no_transaction()
    blocked: set[tuple[str, str]] = set()
    total = 0
    # Repeat, because a running consumer keeps parking new messages until all parked
    # messages of their key are applied.
    while applied := await _retry_pass(processor, blocked):
        total += applied
    return total


async def _retry_pass(processor: Processor, blocked: set[tuple[str, str]]) -> int:
    applied, store = 0, processor.store
    for event_id, key, stays_held in await StoredMessages(processor).list_all():
        is_keyed = store.by_key and key is not None
        queue = ("key", key) if is_keyed else ("id", event_id)
        if stays_held or queue in blocked:
            blocked.add(queue)
            continue
        lookup = failures.find(store, event_id)
        if message := await committed(processor.database, lookup):
            try:
                result = await processor.attempt(Arrival(event_id, message))
            except Exception as error:  # noqa: BLE001 - raised again, unless transient
                await processor.tolerate(error, event_id, needs_database=True)
                result = "parked"
            applied += result == "applied"
            if result in {"parked", "retrying", "waiting"}:
                blocked.add(queue)
    return applied
