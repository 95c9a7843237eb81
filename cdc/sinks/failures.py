"""How a sender's request can fail; ``rejection_rules`` says which failures count."""

from cdc.errors import SinkUnavailable, SinkUncertain


class Busy(SinkUnavailable):
    """The destination cannot take this event now, for example because of a rate limit.

    The event's key waits for at least ``seconds``. Its topic slows down if most of its
    events get this answer.
    """

    def __init__(self, message: str, seconds: float = 0.0, *, hint: str = "") -> None:
        super().__init__(message)
        self.seconds = seconds
        self.hint = hint or self.hint


class Throttled(SinkUnavailable):
    """The destination asks for no requests for ``seconds``.

    The relay pauses all deliveries. With ``topic_only``, it pauses only the deliveries
    to the refused event's topic.
    """

    def __init__(
        self, message: str, seconds: float, *, topic_only: bool = False
    ) -> None:
        super().__init__(message)
        self.seconds = seconds
        self.topic_only = topic_only


class TimedOut(SinkUncertain):
    """The destination did not respond in time, which may mean that it is overloaded."""


class Declined(SinkUncertain):
    """The destination calls the event invalid, as an outdated one may do with any.

    This alone does not prove that the event is at fault: a receiver that has not been
    updated yet may also refuse valid events.
    """
