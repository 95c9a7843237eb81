"""A signal stops every consumer, unless the application handles it."""

import signal
from threading import Event

import pytest

from walferry.inbox.loop.signals import set_by_signal


def test_first_signal_stops_all_consumers_and_the_second_interrupts():
    first, second = Event(), Event()
    with set_by_signal(first), set_by_signal(second):
        with set_by_signal(Event()):
            pass
        signal.raise_signal(signal.SIGINT)

        assert (first.is_set(), second.is_set()) == (True, True)
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)


def test_handlers_are_left_as_they_were_found():
    request, own = Event(), Event()
    before = signal.signal(signal.SIGTERM, lambda *_: own.set())
    try:
        with set_by_signal(request):
            signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, before)

    assert (request.is_set(), own.is_set()) == (False, True)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
