"""Decides when a sender's failures reject an event. No I/O.

A response does not say who is at fault: a firewall answers 403 to one large body, and a
replica that has not been updated yet answers 422 to a valid event. So a failure counts
against an event only if a later request of its topic has succeeded meanwhile, and it
takes many such failures to reject the event. "Not now" never counts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from cdc.errors import RecordRefused, SinkUncertain
from cdc.sinks.failures import Busy, Declined

if TYPE_CHECKING:
    from cdc.errors import CdcError
    from cdc.sinks.key_queues import KeyQueue

PARKED_ATTEMPTS: Final = 5
"""Every start retries the parked events, and holds the position until they are done."""

RECOVERY_ATTEMPTS: Final = 8
"""A recovery parks a row that is called invalid this often, in about 20 seconds."""

LASTING_S: Final = 10.0
"""An event that has been failing for this long is not just behind a rate limiter."""

_PARKED_WAIT_ATTEMPTS: Final = 3
_PARKED_RETRY_AFTER_S: Final = 60.0


def counts_against_event(
    error: CdcError, queue: KeyQueue[Any], *, recovery_parks: bool
) -> bool:
    """Return whether a key's latest failure counts toward rejecting its first event.

    Args:
        error: why the request failed.
        queue: the key, whose counts include this failure.
        recovery_parks: the event is a row of a recovery that would park it. No later
            request may come, because the stream waits for the recovery. Parking is easy
            to undo, so it needs less evidence than skipping or stopping.

    """
    if not isinstance(error, RecordRefused | SinkUncertain):
        return False
    if queue.follows_success:
        return True
    topic = queue.topic
    # By the second failure, an outage would have shown in the other queued keys.
    if queue.failures == 1 or topic.fresh or topic.is_down:
        return False
    if isinstance(error, RecordRefused):
        return True
    has_worked = topic.limit.newest_success > 0
    return recovery_parks and (has_worked or isinstance(error, Declined))


def is_rejected(error: CdcError, queue: KeyQueue[Any], max_attempts: int) -> bool:
    """Return whether to give up on an event, after a failure that counts against it."""
    if isinstance(error, RecordRefused):
        return True
    # Without a later success, such a failure counts only in a recovery that parks.
    if isinstance(error, Declined) and not queue.follows_success:
        max_attempts = min(max_attempts, RECOVERY_ATTEMPTS)
    return 0 < max_attempts <= queue.own_failures


def stays_parked(
    error: CdcError, failures: int, waited_s: float, max_attempts: int
) -> bool:
    """Return whether to end the retry of a parked event, which then stays parked.

    This applies even to "not now". Otherwise an event that an operator has parked for
    that reason would hold the position again after every start.
    """
    if isinstance(error, RecordRefused):
        return True
    if isinstance(error, SinkUncertain):
        return failures >= min(max_attempts or PARKED_ATTEMPTS, PARKED_ATTEMPTS)
    if isinstance(error, Busy) and error.seconds > _PARKED_RETRY_AFTER_S:
        return True
    return failures >= _PARKED_WAIT_ATTEMPTS and waited_s >= LASTING_S
