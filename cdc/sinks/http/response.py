"""Decides from an HTTP response whether an event is delivered, retried or rejected.

Does no I/O.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Final

from cdc.errors import RecordRefused, SinkDenied, SinkUnavailable, SinkUncertain
from cdc.sinks.sender import Throttled

if TYPE_CHECKING:
    from cdc.errors import CdcError

MAX_RETRY_AFTER_S: Final = 3600.0

_SUCCESS: Final = range(200, 300)
_REDIRECT: Final = range(300, 400)
_REJECTED: Final = (400, 413, 414, 422, 431)
_DENIED: Final = (401, 403)
_TOO_MANY_REQUESTS: Final = 429
_UNAVAILABLE: Final = 503
_UNCERTAIN: Final = {408, 409, *range(500, 600)} - {_UNAVAILABLE}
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
    if status in _REJECTED:
        return RecordRefused(message, hint=_SEE_LOG)
    if status in _DENIED:
        return SinkDenied(
            message,
            hint="check CDC_HTTP_SINK__AUTHORIZATION, CDC_HTTP_SINK__SIGNING_SECRETS"
            " and this host's clock",
        )
    seconds = _seconds(retry_after, now_s) or float(status == _TOO_MANY_REQUESTS)
    if seconds:
        throttled = Throttled(f"{message}; pausing for {seconds:.0f} s", seconds)
        throttled.hint = "if this persists, lower CDC_HTTP_SINK__CONCURRENCY"
        return throttled
    if status in _UNCERTAIN:
        return SinkUncertain(message, hint=_SEE_LOG)
    # A wrong URL is not the event's fault. Treating it as a rejection would park every
    # event.
    return SinkUnavailable(message, hint=_remedy(status))


def _remedy(status: int) -> str:
    if status in _REDIRECT:
        return "redirects are not followed: set CDC_HTTP_SINK__URL to the final URL"
    if status == _UNAVAILABLE:
        return _SEE_LOG
    return "check CDC_HTTP_SINK__URL, CDC_HTTP_SINK__METHOD and the content type"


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
