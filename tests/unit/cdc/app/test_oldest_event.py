"""The oldest event's age does not drop to 0 while the relay cannot read its source."""

import time

from cdc.position.window import Window
from cdc.runtime.relay_states import State
from cdc.runtime.runtime_state import RuntimeState
from walferry_base.lsn import Lsn


def test_oldest_event_age_includes_the_backlog_until_streaming_resumes():
    runtime = RuntimeState()
    runtime.enter(State.RETRYING)
    runtime.enter(State.STARTING)
    assert runtime.oldest_event_age_s() == 0
    runtime.oldest_unread_at_s = time.time() - 90
    assert runtime.oldest_event_age_s() >= 90

    runtime.enter(State.STREAMING)

    assert runtime.oldest_event_age_s() == 0


def test_oldest_event_age_comes_from_the_backlog_when_polling():
    runtime = RuntimeState()
    runtime.enter(State.RETRYING)

    for events, age_s in (0, 0), (25, 90):
        runtime.set_backlog(events, age_s)
        assert runtime.oldest_event_age_s() == age_s


def test_event_that_postgres_withholds_counts_until_the_stream_has_passed_it():
    runtime = RuntimeState()
    runtime.enter(State.STREAMING)
    runtime.window = Window(100, Lsn(1))

    runtime.oldest_unread_at_s, runtime.unread_until = time.time() - 90, Lsn(9)
    assert runtime.oldest_event_age_s() >= 90

    runtime.window.offer(Lsn(9))
    assert runtime.oldest_event_age_s() == 0


def test_backlog_of_a_streaming_poller_counts_once_it_is_behind():
    runtime = RuntimeState()
    runtime.enter(State.STREAMING)

    for age_s, shown_s in (1, 0), (90, 90):
        runtime.set_backlog(25, age_s)
        assert runtime.oldest_event_age_s() == shown_s
