"""How a sender's request can fail; ``rejection_rules`` says which failures count."""

from cdc.errors import SinkUnavailable, SinkUncertain


class Busy(SinkUnavailable):
    """The destination cannot take this event now, for example because of a rate limit.

    The relay waits at least ``seconds`` before it retries the event. Later events with
    the same key wait too. This error never counts against the event.
    """

    def __init__(self, message: str, seconds: float = 0.0, *, hint: str = "") -> None:
        super().__init__(message)
        self.seconds = seconds
        self.hint = hint or self.hint


class RateLimited(Busy):
    """The destination asks the relay to slow down, as status 429 does."""


class Throttled(SinkUnavailable):
    """The destination is rate limiting the relay.

    The relay pauses all deliveries for ``seconds``. With ``topic_only``, it pauses only
    the deliveries to the refused event's topic.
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

    The event may be valid nonetheless. For example, a receiver that runs an old version
    may reject a new event type until the receiver is upgraded.
    """
