"""The oldest event's age does not drop to 0 while the relay cannot read its source."""

from cdc.metrics import RelayMetrics
from cdc.relay_states import State


def test_age_counts_from_a_failure_until_the_relay_streams_again():
    metrics = RelayMetrics()
    metrics.state(State.RETRYING)
    metrics.state(State.STARTING)
    assert metrics.oldest_unacked_s() > 0

    metrics.state(State.STREAMING)

    assert metrics.oldest_unacked_s() == 0


def test_measured_backlog_replaces_the_assumption():
    metrics = RelayMetrics()
    metrics.state(State.RETRYING)

    for events, age_s in (0, 0), (25, 90):
        metrics.show_backlog(events, age_s)
        assert metrics.oldest_unacked_s() == age_s
