"""The progress figures that a terminal shows."""

import pytest

from cdc.app.progress import Progress, RecentProgress
from cdc.runtime.runtime_state import RuntimeState


def test_progress_line_covers_only_the_time_since_the_previous_line() -> None:
    runtime, clock = RuntimeState(), iter([0.0, 10.0, 20.0, 30.0, 40.0])
    progress = Progress(runtime, clock=lambda: next(clock))

    runtime.totals.events += 1000
    runtime.totals.add_latency(0.5)
    runtime.totals.add_latency(1.5)
    assert progress.step() == {"events": 1000, "rate": 100, "lag_s": 1.0}
    assert progress.step() is None

    runtime.totals.events += 5
    runtime.totals.add_latency(0.01)
    lag_s = pytest.approx(0.01)
    assert progress.step() == {"events": 5, "rate": 0.5, "lag_s": lag_s}
    total = progress.total()
    assert total == {"events": 1005, "rate": 25, "lag_s": lag_s, "lasted_s": 40.0}


def test_idle_period_has_zero_rate_and_no_latency() -> None:
    runtime, clock = RuntimeState(), iter(range(0, 1000, 2))
    recent = RecentProgress(runtime, clock=lambda: float(next(clock)))

    runtime.totals.events += 50
    runtime.totals.add_latency(0.5)
    recent.take()
    recent.take()

    (_, first), (_, second) = recent.samples()
    assert (first.rate, first.latency_s, first.waits_s) == (25, 0.5, 0.0)
    assert (second.rate, second.latency_s) == (0.0, None)
    for _ in range(200):
        recent.take()
    assert len(recent.samples()) == 150
