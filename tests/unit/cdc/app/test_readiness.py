"""Readiness depends on the sink's response time, not on the age of a commit."""

import asyncio
import time
lazy from collections.abc import Sequence

import pytest

from cdc.app.alerting.delivery import DeliveryWatch
from cdc.app.service import Service
from cdc.local import PortLease
from cdc.position.window import SentBatch, Window
from cdc.runtime.metrics import RelayMetrics
from cdc.runtime.relay_states import State
from cdc.runtime.runtime_state import BEHIND_S, RuntimeState
from cdc.settings.models import Settings
from cdc.testing import MemorySink
from slots.state.limits import Threshold

HOUR_S = 3600.0


class TroubledSink(MemorySink):
    """A sink that is waiting for a topic."""

    @property
    def troubles(self) -> Sequence[str]:
        return ["topic 'typo' does not exist"]


@pytest.fixture
def runtime() -> RuntimeState:
    return RuntimeState()


def service(runtime: RuntimeState, sink: MemorySink | None = None) -> Service:
    """Return a service that is streaming."""
    subject = Service(Settings(sink="jsonl"), sink or MemorySink(), runtime)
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
    runtime: RuntimeState,
) -> None:
    runtime.window = window(100, sent_s_ago=0.1, committed_s_ago=HOUR_S)

    assert service(runtime).reports.ready() == (True, "streaming")
    assert runtime.oldest_event_age_s() >= HOUR_S


def test_unresponsive_sink_makes_the_relay_not_ready(runtime: RuntimeState) -> None:
    runtime.window = window(100, sent_s_ago=70, committed_s_ago=70)

    is_ready, reason = service(runtime).reports.ready()

    assert not is_ready
    assert reason == "the sink has not answered for 70 s"


def test_slow_sink_that_works_through_a_backlog_is_ready(runtime: RuntimeState) -> None:
    runtime.window = window(10, sent_s_ago=HOUR_S, committed_s_ago=HOUR_S)

    runtime.acknowledged(
        SentBatch(events=1, size_bytes=1, sent_at=0), now_s=time.time()
    )

    assert service(runtime).reports.ready() == (True, "streaming")


def test_full_window_is_reported_with_its_cause(
    runtime: RuntimeState,
) -> None:
    subject = service(runtime, TroubledSink())
    runtime.window = window(100, sent_s_ago=5, committed_s_ago=5)
    assert subject.reports.ready() == (False, "topic 'typo' does not exist")

    runtime.window = window(10, sent_s_ago=5, committed_s_ago=5)

    status = subject.reports.status()
    assert status["reason"] == (
        "the window is full (CDC_WINDOW__BYTES), so reading is paused: topic 'typo'"
        " does not exist"
    )
    assert status["window_full_s"] == pytest.approx(5, abs=4)


def test_age_of_oldest_unacknowledged_event_is_not_reset_by_a_reconnect(
    runtime: RuntimeState,
) -> None:
    """An unavailable broker ends one session after another."""
    left = runtime.window = window(100, sent_s_ago=5, committed_s_ago=HOUR_S)

    runtime.detach_window()
    assert runtime.oldest_event_age_s() >= HOUR_S
    runtime.window = window(100, sent_s_ago=0, committed_s_ago=0)
    assert runtime.oldest_event_age_s() >= HOUR_S

    assert left.oldest is not None
    runtime.acknowledged(left.oldest, now_s=time.time())
    assert runtime.oldest_event_age_s() < HOUR_S


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("then", ["idle", "resends", "reconnects"])
async def test_age_from_a_closed_stream_expires_only_if_the_next_is_idle(runtime, then):
    runtime.window = window(100, sent_s_ago=5, committed_s_ago=HOUR_S)
    runtime.detach_window()
    runtime.window = Window(100)
    runtime.enter(State.STREAMING)
    assert runtime.oldest_event_age_s() >= HOUR_S

    if then == "resends":
        runtime.window = window(100, sent_s_ago=0, committed_s_ago=0)
    elif then == "reconnects":
        runtime.detach_window()
    await asyncio.sleep(BEHIND_S + 1)

    expected = 0 if then == "idle" else pytest.approx(HOUR_S, rel=0.1)
    assert runtime.oldest_event_age_s() == expected


def test_oldest_event_age_is_reset_when_the_relay_becomes_a_standby(runtime):
    runtime.window = window(100, sent_s_ago=5, committed_s_ago=HOUR_S)
    runtime.detach_window()

    runtime.enter(State.STANDBY)

    assert runtime.oldest_event_age_s() == 0


def test_a_standby_is_ready_and_says_who_leads(runtime: RuntimeState) -> None:
    subject = service(runtime, TroubledSink())
    subject.supervisor.state = State.STANDBY
    subject.supervisor.reason = "relay shop is led by pid 7 (walferry shop, 10.0.0.7)"

    assert subject.reports.ready() == (
        True,
        "standby: relay shop is led by pid 7 (walferry shop, 10.0.0.7)",
    )


def test_in_flight_metrics_are_zero_while_disconnected(runtime: RuntimeState) -> None:
    assert service(runtime).reports.ready() == (True, "streaming")
    value = RelayMetrics(runtime).registry.get_sample_value
    for name in (
        "in_flight_events",
        "in_flight_bytes",
        "oldest_unacked_seconds",
        "window_full_seconds",
    ):
        assert value(f"walferry_{name}") == 0


async def test_lasting_failure_to_monitor_the_slot_reaches_cdc_status(
    runtime: RuntimeState, monkeypatch: pytest.MonkeyPatch
) -> None:
    with PortLease() as unused:
        dsn = f"postgresql://relay@127.0.0.1:{unused.port}/shop"
        settings = Settings.model_validate({"sink": "jsonl", "postgres": {"dsn": dsn}})
        subject = Service(settings, MemorySink(), runtime)
        subject.supervisor.state, reports = State.STREAMING, subject.reports

        await reports.source_monitor.watch.poll()
        assert reports.heartbeat()["reason"] == "streaming"

        at_once = Threshold(1e-9, HOUR_S)
        monkeypatch.setattr("slots.alarm_tracker.READING_FAILED", at_once)
        await reports.source_monitor.watch.poll()

    beat = reports.heartbeat()
    assert beat["ready"]
    assert str(unused.port) in beat["reason"]
    assert beat["problems"] == [{"reason": beat["reason"], "remedy": beat["remedy"]}]


def test_stalled_standby_pages_without_claiming_that_an_event_exists(runtime):
    reports, watch = service(runtime).reports, DeliveryWatch(180, 0)
    runtime.window, runtime.standby_stalled_s = Window(100), lambda: 300.0

    for now_s in range(1, 181):
        watch.observe(reports.observation().sample, now_s)
        assert not watch.is_delivering

    assert "may have been waiting" in watch.incident.headline
    metric = reports.metrics.registry.get_sample_value
    assert metric("walferry_oldest_unacked_seconds") == 300
    assert reports.status()["oldest_unacked_s"] == 0
    runtime.detach_window()  # as when another process becomes the leader
    assert metric("walferry_oldest_unacked_seconds") == 0
