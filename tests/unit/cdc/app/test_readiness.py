"""Readiness depends on the sink's response time, not on the age of a commit."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

import pytest

from cdc.app.service import Service
from cdc.metrics import BEHIND_S, RelayMetrics
from cdc.position.window import SentBatch, Window
from cdc.relay_states import State
from cdc.settings.models import Settings
from cdc.testing import MemorySink

if TYPE_CHECKING:
    from collections.abc import Sequence

HOUR_S = 3600.0


class TroubledSink(MemorySink):
    """A sink that is waiting for a topic."""

    @property
    def troubles(self) -> Sequence[str]:
        return ["topic 'typo' does not exist"]


@pytest.fixture
def metrics() -> RelayMetrics:
    return RelayMetrics()


def service(metrics: RelayMetrics, sink: MemorySink | None = None) -> Service:
    """Return a service that is streaming."""
    subject = Service(Settings(sink="jsonl"), sink or MemorySink(), metrics)
    subject.supervisor.state = State.STREAMING
    return subject


def window(limit_bytes: int, *, sent_s_ago: float, committed_s_ago: float) -> Window:
    """Return a window with one batch of 10 bytes."""
    subject = Window(limit_bytes)
    batch = SentBatch(
        events=1,
        size_bytes=10,
        sent_at=time.monotonic() - sent_s_ago,
        committed_at_s=time.time() - committed_s_ago,
    )
    subject.add(batch)
    return subject


def test_a_relay_that_catches_up_with_old_commits_is_ready(
    metrics: RelayMetrics,
) -> None:
    metrics.window = window(100, sent_s_ago=0.1, committed_s_ago=HOUR_S)

    assert service(metrics).ready() == (True, "streaming")
    assert metrics.oldest_unacked_s() >= HOUR_S


def test_unresponsive_sink_makes_the_relay_not_ready(metrics: RelayMetrics) -> None:
    metrics.window = window(100, sent_s_ago=70, committed_s_ago=70)

    is_ready, reason = service(metrics).ready()

    assert not is_ready
    assert reason == "the sink has not answered for 70 s"


def test_slow_sink_that_works_through_a_backlog_is_ready(metrics: RelayMetrics) -> None:
    metrics.window = window(10, sent_s_ago=HOUR_S, committed_s_ago=HOUR_S)

    metrics.acknowledged(
        SentBatch(events=1, size_bytes=1, sent_at=0), now_s=time.time()
    )

    assert service(metrics).ready() == (True, "streaming")


def test_full_window_is_reported_with_its_cause(
    metrics: RelayMetrics,
) -> None:
    subject = service(metrics, TroubledSink())
    metrics.window = window(100, sent_s_ago=5, committed_s_ago=5)
    assert subject.ready() == (False, "topic 'typo' does not exist")

    metrics.window = window(10, sent_s_ago=5, committed_s_ago=5)

    status = subject.status()
    assert status["reason"] == (
        "the window is full (CDC_WINDOW__BYTES), so reading is paused: topic 'typo'"
        " does not exist"
    )
    assert status["window_full_s"] == pytest.approx(5, abs=4)


def test_age_of_oldest_unacknowledged_event_is_not_reset_by_a_reconnect(
    metrics: RelayMetrics,
) -> None:
    """An unavailable broker ends one session after another."""
    left = metrics.window = window(100, sent_s_ago=5, committed_s_ago=HOUR_S)

    metrics.detach_window()
    assert metrics.oldest_unacked_s() >= HOUR_S
    metrics.window = window(100, sent_s_ago=0, committed_s_ago=0)
    assert metrics.oldest_unacked_s() >= HOUR_S

    assert left.oldest is not None
    metrics.acknowledged(left.oldest, now_s=time.time())
    assert metrics.oldest_unacked_s() < HOUR_S


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("then", ["idle", "resends", "reconnects"])
async def test_age_from_a_closed_stream_expires_only_if_the_next_is_idle(metrics, then):
    metrics.window = window(100, sent_s_ago=5, committed_s_ago=HOUR_S)
    metrics.detach_window()
    metrics.window = Window(100)
    metrics.state(State.STREAMING)
    assert metrics.oldest_unacked_s() >= HOUR_S

    if then == "resends":
        metrics.window = window(100, sent_s_ago=0, committed_s_ago=0)
    elif then == "reconnects":
        metrics.detach_window()
    await asyncio.sleep(BEHIND_S + 1)

    expected = 0 if then == "idle" else pytest.approx(HOUR_S, rel=0.1)
    assert metrics.oldest_unacked_s() == expected


def test_oldest_event_age_is_reset_when_the_relay_becomes_a_standby(metrics):
    metrics.window = window(100, sent_s_ago=5, committed_s_ago=HOUR_S)
    metrics.detach_window()

    metrics.state(State.STANDBY)

    assert metrics.oldest_unacked_s() == 0


def test_a_standby_is_ready_and_says_who_leads(metrics: RelayMetrics) -> None:
    subject = service(metrics, TroubledSink())
    subject.supervisor.state = State.STANDBY
    subject.supervisor.reason = "relay shop is led by pid 7 (walferry shop, 10.0.0.7)"

    assert subject.ready() == (
        True,
        "standby: relay shop is led by pid 7 (walferry shop, 10.0.0.7)",
    )


def test_in_flight_metrics_are_zero_while_disconnected(metrics: RelayMetrics) -> None:
    assert service(metrics).ready() == (True, "streaming")
    value = metrics.registry.get_sample_value
    for name in (
        "in_flight_events",
        "in_flight_bytes",
        "oldest_unacked_seconds",
        "window_full_seconds",
    ):
        assert value(f"walferry_{name}") == 0
