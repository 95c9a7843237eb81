"""The oldest event's age does not drop to 0 while the relay cannot read its source."""

import time

from cdc.metrics import RelayMetrics
from cdc.position.window import Window
from cdc.relay_states import State
from slots.lsn import Lsn


def test_oldest_event_age_includes_the_backlog_until_streaming_resumes():
    metrics = RelayMetrics()
    metrics.state(State.RETRYING)
    metrics.state(State.STARTING)
    assert metrics.oldest_unacked_s() == 0
    metrics.oldest_unread_at_s = time.time() - 90
    assert metrics.oldest_unacked_s() >= 90

    metrics.state(State.STREAMING)

    assert metrics.oldest_unacked_s() == 0


def test_oldest_event_age_comes_from_the_backlog_when_polling():
    metrics = RelayMetrics()
    metrics.state(State.RETRYING)

    for events, age_s in (0, 0), (25, 90):
        metrics.show_backlog(events, age_s)
        assert metrics.oldest_unacked_s() == age_s


def test_event_that_postgres_withholds_counts_until_the_stream_has_passed_it():
    metrics = RelayMetrics()
    metrics.state(State.STREAMING)
    metrics.window = Window(100, Lsn(1))

    metrics.oldest_unread_at_s, metrics.unread_until = time.time() - 90, Lsn(9)
    assert metrics.oldest_unacked_s() >= 90

    metrics.window.offer(Lsn(9))
    assert metrics.oldest_unacked_s() == 0


def test_backlog_of_a_streaming_poller_counts_once_it_is_behind():
    metrics = RelayMetrics()
    metrics.state(State.STREAMING)

    for age_s, shown_s in (1, 0), (90, 90):
        metrics.show_backlog(25, age_s)
        assert metrics.oldest_unacked_s() == shown_s
