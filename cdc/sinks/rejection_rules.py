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
    """Return whether a failed send is blamed on the event rather than on an outage.

    Only failures that are blamed on the event count toward rejecting it. The blame
    normally needs evidence that the destination works, such as another request that
    succeeded.

    Args:
        error: why the request failed.
        queue: the pending events of one key. The first event is the one that failed,
            and the queue's counters already include this failure.
        recovery_parks: whether a recovery is sending the event, and would park it for a
            later retry if it were rejected. Weaker evidence is accepted in this case,
            because parking is easy to undo. Better evidence may never come, because
            nothing is streamed during a recovery.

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
    """Return whether to stop retrying an event, after a failure that is blamed on it.

    RecordRefused is final at once. Other errors are retried up to ``max_attempts``, or
    indefinitely if that is 0.
    """
    if isinstance(error, RecordRefused):
        return True
    # Without a later success, such a failure counts only in a recovery that parks.
    if isinstance(error, Declined) and not queue.follows_success:
        max_attempts = min(max_attempts, RECOVERY_ATTEMPTS)
    return 0 < max_attempts <= queue.own_failures


def stays_parked(
    error: CdcError, failures: int, waited_s: float, max_attempts: int
) -> bool:
    """Return whether to stop retrying a parked (dead-lettered) event for now.

    The relay retries parked events at every start, and its checkpoint does not advance
    meanwhile. So retries are limited even for transient errors, such as a rate limit.
    Otherwise an event that an operator parked to unblock the relay would block the
    relay again.
    """
    if isinstance(error, RecordRefused):
        return True
    if isinstance(error, SinkUncertain):
        return failures >= min(max_attempts or PARKED_ATTEMPTS, PARKED_ATTEMPTS)
    if isinstance(error, Busy) and error.seconds > _PARKED_RETRY_AFTER_S:
        return True
    return failures >= _PARKED_WAIT_ATTEMPTS and waited_s >= LASTING_S
