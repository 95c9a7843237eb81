"""Turns an HTTP response into the error that the sender acts on. Does no I/O.

Whether a failure is the event's fault is not decided here: see ``cdc.sinks.failures``.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Final

from cdc.errors import RecordRefused, SinkUncertain
from cdc.sinks.failures import Declined, Throttled, TimedOut

if TYPE_CHECKING:
    from cdc.errors import CdcError

MAX_RETRY_AFTER_S: Final = 3600.0

_SUCCESS: Final = range(200, 300)
_REDIRECT: Final = range(300, 400)
_TOO_LARGE: Final = (413, 414, 431)
_INVALID: Final = (400, 422)
_TIMEOUT: Final = (408, 504)
_TOO_MANY_REQUESTS: Final = 429
_SEE_LOG: Final = "the receiver's log has the cause"


def error_of(
    origin: str, status: int, retry_after: str, now_s: float
) -> CdcError | None:
    """Return the error to raise; None if the event is delivered.

    The error does not quote the response body, which may echo the payload.
    """
    if status in _SUCCESS:
        return None
    message = f"{origin} responded with status {status}"
    if status in _TOO_LARGE:
        return RecordRefused(message, hint="raise the receiver's size limit")
    if status in _INVALID:
        return Declined(message, hint=_SEE_LOG)
    seconds = _seconds(retry_after, now_s) or float(status == _TOO_MANY_REQUESTS)
    if seconds:
        message = f"{message}; pausing for {seconds:.0f} s"
        throttled = Throttled(message, seconds, topic_only=True)
        throttled.hint = "if this persists, lower CDC_HTTP_SINK__CONCURRENCY"
        return throttled
    kind = TimedOut if status in _TIMEOUT else SinkUncertain
    return kind(message, hint=_remedy(status))


def _remedy(status: int) -> str:
    if status in _REDIRECT:
        return "redirects are not followed: set CDC_HTTP_SINK__URL to the final URL"
    match status:
        case 401 | 403:
            return (
                "check CDC_HTTP_SINK__AUTHORIZATION, CDC_HTTP_SINK__SIGNING_SECRETS,"
                " CDC_HTTP_SINK__HEADERS, this host's clock and any firewall"
            )
        case 404 | 405 | 410 | 415:
            return (
                "check CDC_HTTP_SINK__URL, CDC_HTTP_SINK__METHOD and the content type"
            )
        case 409:
            return (
                "if it means that the receiver has the event already, set"
                " CDC_HTTP_SINK__DELIVERED_STATUSES=409"
            )
    return _SEE_LOG


def _seconds(retry_after: str, now_s: float) -> float:
    """Parse ``Retry-After``, a number of seconds or a date; 0 if it is neither."""
    seconds = 0.0
    with suppress(ValueError, OverflowError):
        if retry_after.replace(".", "", 1).isdecimal():
            seconds = float(retry_after)
        else:
            date = parsedate_to_datetime(retry_after)
            seconds = date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now_s
    return min(max(seconds, 0.0), MAX_RETRY_AFTER_S)
