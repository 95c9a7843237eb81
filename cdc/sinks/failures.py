"""The ways in which a sender's request can fail, and who is to blame. No I/O.

A response does not say who is at fault: a firewall answers 403 to one large body, and a
misconfigured server answers 400 to everything. An event is at fault if it fails again
after a later request of its topic has succeeded.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from cdc.errors import RecordRefused, SinkUnavailable, SinkUncertain

if TYPE_CHECKING:
    from cdc.errors import CdcError
    from cdc.sinks.key_queues import KeyQueue

PARKED_ATTEMPTS: Final = 5
"""Every start retries the parked events, and holds the position until they are done."""


class Throttled(SinkUnavailable):
    """The destination asks for no requests for ``seconds``.

    That pauses every key, or with ``topic_only`` those of the event's topic.
    """

    def __init__(
        self, message: str, seconds: float, *, topic_only: bool = False
    ) -> None:
        super().__init__(message)
        self.seconds = seconds
        self.topic_only = topic_only


class TimedOut(SinkUncertain):
    """The destination did not respond in time, which may mean that it is overloaded."""


class Declined(RecordRefused):
    """The destination calls the event invalid, as a broken one might do with any."""


def is_final(error: CdcError) -> bool:
    """Return whether this is a rejection that needs no evidence, as for size."""
    return isinstance(error, RecordRefused) and not isinstance(error, Declined)


def blames_event(
    error: CdcError, queue: KeyQueue[Any], *, is_parked: bool, is_recovering: bool
) -> bool:
    """Return whether the failure of a key's latest request counts against its event.

    Args:
        error: why the request failed.
        queue: the key, whose counts include this failure.
        is_parked: the event is a retry of a parked one, which would merely stay parked.
        is_recovering: no later request may come, because the stream waits for this one.

    """
    if not isinstance(error, RecordRefused | SinkUncertain):
        return False
    if queue.follows_success or is_parked:
        return True
    topic = queue.topic
    # By the second failure, an outage would have shown in the other queued keys.
    if queue.failures == 1 or topic.fresh or topic.is_down:
        return False
    if isinstance(error, RecordRefused):
        return is_recovering or is_final(error)
    return is_recovering and topic.limit.newest_success > 0
