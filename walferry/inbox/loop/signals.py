"""Turns SIGTERM and SIGINT into a request that stops every running consumer.

A signal that the application handles itself, as a web server does, is left alone.
"""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

_DEFAULTS: Final[dict[int, Any]] = {
    signal.SIGTERM: signal.SIG_DFL,
    signal.SIGINT: signal.default_int_handler,
}
_requests: Final[dict[threading.Event, threading.Thread]] = {}


@contextmanager
def set_by_signal(request: threading.Event) -> Iterator[None]:
    """Let the first signal during the block set an event; a second acts as usual."""
    thread = _requests[request] = threading.current_thread()
    is_main = thread is threading.main_thread()  # no other may install a handler
    for number, default in _DEFAULTS.items():
        if is_main and signal.getsignal(number) == default:
            signal.signal(number, _request_stop)
    try:
        yield
    finally:
        del _requests[request]
        if is_main and thread not in list(_requests.values()):
            _restore()


def _request_stop(_number: int, _frame: object) -> None:
    _restore()
    for request in list(_requests):
        request.set()


def _restore() -> None:
    for number, default in _DEFAULTS.items():
        if signal.getsignal(number) is _request_stop:
            signal.signal(number, default)
