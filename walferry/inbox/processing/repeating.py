"""``Inbox.process()``: tries a message until it is applied or parked, and sleeps."""

import time
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from walferry.inbox.processing import backoff
from walferry.inbox.processing.batch_sizes import BatchSizes
from walferry.inbox.processing.batches import attempt_batch, batch_of, next_size
from walferry.inbox.processing.single import Outcome, Processor, Result, outcome_of
from walferry.transactions import is_async
lazy from walferry.inbox.message import Arrival, Message


class Retries(NamedTuple):
    """How to wait between the attempts at a message.

    Attributes:
        delay_s: the wait after a failed attempt; None to back off.
        transient_timeout_s: how long to retry transient errors.

    """

    delay_s: float | None
    transient_timeout_s: float


async def process(processor: Processor, message: Message, retries: Retries) -> Outcome:
    """Run the handler on a message, unless it is a duplicate, until it is stored."""
    processor.require_no_transaction()
    if (arrival := processor.admit(message)) is None:
        return "skipped"
    return outcome_of(await _repeat(processor, arrival, retries))


async def process_many(
    processor: Processor, messages: Sequence[Message], retries: Retries
) -> list[Outcome]:
    """Apply messages in as few transactions as their failures allow."""
    if messages:
        processor.require_no_transaction()
    arrivals = [processor.admit(message) for message in messages]
    pending, sizes = deque(filter(None, arrivals)), BatchSizes(len(messages))
    results = deque["Result"]()
    while pending:
        batch = batch_of(islice(pending, next_size(processor, sizes)))
        if len(batch) > 1:
            done = await attempt_batch(processor, batch, sizes)
        else:
            done = [await _repeat(processor, pending[0], retries)]
            sizes.finished(1, has_failed=done == ["parked"])
        for result in done:
            results.append(result)
            pending.popleft()
    return [outcome_of(results.popleft()) if one else "skipped" for one in arrivals]


async def _repeat(processor: Processor, arrival: Arrival, retries: Retries) -> Result:
    """Transient errors use no attempts; after their time limit, they are raised."""
    deadline = time.monotonic() + retries.transient_timeout_s
    after_failure = backoff.after_failures(retries.delay_s)
    after_error = backoff.after_transient_errors(retries.delay_s)
    while True:
        try:
            if (result := await processor.attempt(arrival)) != "retrying":
                return result
            wait_s = next(after_failure)
        except Exception as error:
            if (remaining_s := deadline - time.monotonic()) <= 0 or arrival.error:
                raise
            await processor.tolerate(error, arrival.event_id)
            wait_s = min(next(after_error), remaining_s)
        await sleep(processor.database, wait_s)


async def sleep(database: object, seconds: float) -> None:
    """Wait, in the way that suits a synchronous or asynchronous database."""
    if is_async(database):
        import asyncio

        await asyncio.sleep(seconds)
    else:
        time.sleep(seconds)  # noqa: ASYNC251 - runs without an event loop
