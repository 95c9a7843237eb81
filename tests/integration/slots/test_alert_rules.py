"""The alert rules, run by promtool over series recorded from real servers."""

import asyncio
import json
import shutil
import subprocess
from pathlib import Path
from typing import Any
lazy from collections.abc import Awaitable, Callable

import pytest
from prometheus_client import CollectorRegistry

from slots import catalog
from slots.metrics import SlotMetrics
from slots.state import Kind, Limits
from slots.watch import Watch
from tests.waiting import eventually
lazy from slots.alarm_tracker import Alarm
lazy from tests.integration.slots.stage import Stage

pytestmark = pytest.mark.postgres

RULES = Path(__file__).parents[3] / "deploy" / "prometheus-alerts.yml"
INSTANCE = "watch:9187"
PAGING = {
    *(Kind.LOST, Kind.AHEAD, Kind.MISSING, Kind.ROWS_DELETED, Kind.TOPIC_LOST),
    *(Kind.OUTAGE, Kind.UNRESERVED, Kind.RETAINED, Kind.BUDGET, Kind.TIME_TO_LOSS),
    *(Kind.SPLIT_BRAIN, Kind.DELAYED_EVENTS),
}
"""The alarms that mean a loss, a near WAL limit, or events that EventsWait misses."""


@pytest.fixture(scope="module")
def promtool() -> str:
    found = shutil.which("promtool")
    if found is None:
        pytest.fail("promtool is missing: apt-get install prometheus", pytrace=False)
    return found


class Recorder:
    """A watch whose metrics are recorded at each poll, like Prometheus scrapes."""

    def __init__(self, stage: Stage, **limits: str) -> None:
        self._registry = CollectorRegistry()
        chosen = Limits.of(limits)
        metrics = SlotMetrics(self._registry, limits=chosen)
        self._watch = Watch(stage.target, limits=chosen, metrics=metrics)
        self.polls: list[dict[str, float]] = []
        self.alarms: list[tuple[Alarm, ...]] = []

    async def look(self) -> set[Kind]:
        view = await self._watch.poll()
        self.alarms.append(view.alarms)
        self.polls.append(
            {
                _series(sample.name, sample.labels): sample.value
                for family in self._registry.collect()
                for sample in family.samples
            }
        )
        return {alarm.kind for alarm in view.alarms}

    async def close(self) -> None:
        await self._watch.close()

    def input_series(self) -> list[dict[str, str]]:
        names = sorted({name for poll in self.polls for name in poll})
        return [
            {
                "series": name,
                "values": " ".join(_value(poll.get(name)) for poll in self.polls),
            }
            for name in names
        ]

    def expectations(self) -> list[dict[str, Any]]:
        """Return the alerts that are pending or firing after each poll."""
        return [
            {
                "expr": "max without (alertstate) (ALERTS)",
                "eval_time": f"{number}m",
                "exp_samples": [
                    {"labels": _alert(alarm), "value": 1} for alarm in alarms
                ],
            }
            for number, alarms in enumerate(self.alarms)
        ]


def _series(name: str, labels: dict[str, str]) -> str:
    pairs = sorted((labels | {"instance": INSTANCE}).items())
    return name + "{" + ",".join(f'{key}="{value}"' for key, value in pairs) + "}"


def _value(value: float | None) -> str:
    # A series that is no longer exposed becomes stale immediately.
    return "stale" if value is None else repr(value)


def _alert(alarm: Alarm) -> str:
    level = alarm.level.word if alarm.kind in PAGING else ""
    labels = {
        "alertname": alarm.kind.alert,
        "severity": level or "warning",
        "alarm": alarm.kind.value,
        "level": level,
        "slot_name": alarm.slot_name,
        "slot_type": alarm.slot_type,
        "database": alarm.database,
    }
    return _series("", {key: value for key, value in labels.items() if value})


def run_promtool(promtool: str, folder: Path, tests: list[dict[str, Any]]) -> None:
    file = folder / "tests.yml"
    document = {
        "rule_files": [str(RULES)],
        "evaluation_interval": "1m",
        "tests": [{"interval": "1m", **one} for one in tests],
    }
    file.write_text(json.dumps(document), encoding="utf-8")  # JSON is valid YAML
    done = subprocess.run(
        [promtool, "test", "rules", str(file)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


async def test_alerts_match_the_alarms_of_a_real_run(
    stage_of: Callable[..., Awaitable[Stage]], promtool: str, tmp_path: Path
) -> None:
    """The run starts healthy, stages many problems at once, and ends in an outage."""
    stage = await stage_of(
        "18", max_slot_wal_keep_size="24MB", max_replication_slots="5"
    )
    recorder = Recorder(
        stage,
        lag="4MB:8MB",
        retained="5MB",
        transaction_gap="4MB",
        transaction_age="0.1s",
        inactive="0.1s",
        no_progress="0.1s",
        xmin_age="1",
    )
    seen = await recorder.look()
    assert seen == set()
    for name in ("orders", "billing", "old", "spare"):
        await catalog.create_slot(stage.admin, name)
    await stage.consumer("orders")
    await stage.begin_write()
    for _ in range(3):
        await stage.write(6)
        await stage.confirm_all("billing")
        seen |= await recorder.look()

    async def is_stuck() -> bool:
        return Kind.NO_PROGRESS in await recorder.look()

    await eventually(is_stuck)
    seen.add(Kind.NO_PROGRESS)
    await catalog.drop_slot(stage.admin, "spare")
    seen |= await recorder.look()
    await catalog.create_slot(stage.admin, "spare", plugin=None)
    await stage.write(9)
    seen |= await recorder.look()
    await stage.admin.execute("CHECKPOINT")
    seen |= await recorder.look()
    await asyncio.to_thread(stage.server.stop, "immediate")
    seen |= await recorder.look()
    await asyncio.to_thread(stage.server.start)
    seen |= await recorder.look()
    await recorder.close()

    assert seen >= {
        Kind.LOST,
        Kind.UNRESERVED,
        Kind.RETAINED,
        Kind.LAG,
        Kind.BUDGET,
        Kind.TRANSACTION_GAP,
        Kind.TRANSACTION_AGE,
        Kind.INACTIVE,
        Kind.NO_PROGRESS,
        Kind.REPLACED,
        Kind.MISSING,
        Kind.SLOT_COUNT,
    }
    await asyncio.to_thread(
        run_promtool,
        promtool,
        tmp_path,
        [
            {
                "input_series": recorder.input_series(),
                "promql_expr_test": recorder.expectations(),
            }
        ],
    )


def test_alert_names_slot_server_amount_and_remedy(
    promtool: str, tmp_path: Path
) -> None:
    labels = {"slot_name": "orders", "slot_type": "logical", "database": "shop"}
    alarm = labels | {"alarm": "lag", "level": "warning"}
    alert = {
        "exp_labels": labels
        | {"alarm": "lag", "severity": "warning", "instance": INSTANCE},
        "exp_annotations": {
            "summary": "Slot orders has a lagging consumer",
            "description": "Slot orders (logical, database shop) at watch:9187 has a"
            " lagging consumer (2GiB). slots why orders shows the cause.",
            "runbook": "docs/runbook.md#walferryslotlag",
        },
    }
    series = {
        # The escalation must not restart the wait.
        _series("walferry_slot_alarm", alarm): "1x20 stale",
        _series("walferry_slot_alarm", alarm | {"level": "critical"}): "_x21 1x20",
        _series("walferry_slot_lag_bytes", labels): f"{2 << 30}x40",
        _series("walferry_slots_poll_success", {}): "1x40",
    }

    run_promtool(
        promtool,
        tmp_path,
        [
            {
                "input_series": [
                    {"series": name, "values": values}
                    for name, values in series.items()
                ],
                "alert_rule_test": [
                    {
                        "eval_time": "30m",
                        "alertname": "WalferrySlotLag",
                        "exp_alerts": [alert],
                    }
                ],
            }
        ],
    )


def test_watch_that_is_down_fires_an_alert(promtool: str, tmp_path: Path) -> None:
    firing = 'ALERTS{alertname="WalferrySlotsNotWatched",alertstate="firing"}'
    expected = firing[:-1] + ',severity="critical"}'

    run_promtool(
        promtool,
        tmp_path,
        [
            {
                "input_series": [
                    {
                        "series": _series("walferry_slots_poll_success", {}),
                        "values": "1 1 stale _x20",
                    }
                ],
                "promql_expr_test": [
                    {"expr": firing, "eval_time": "6m", "exp_samples": []},
                    {
                        "expr": firing,
                        "eval_time": "7m",
                        "exp_samples": [{"labels": expected, "value": 1}],
                    },
                ],
            }
        ],
    )


@pytest.mark.parametrize(
    ("alert", "series", "bad"),
    [
        ("WalferryEventsWait", "walferry_oldest_unacked_seconds", "61 90 120 150"),
        ("WalferryNoLeader", "walferry_leader", "0 0 0 0"),
        ("WalferryDecisionNeeded", 'walferry_state{state="stuck"}', "1 1 1 1"),
    ],
)
def test_relay_that_publishes_nothing_fires_an_alert(
    promtool: str, tmp_path: Path, alert: str, series: str, bad: str
) -> None:
    """A pause as long as a failover does not."""
    firing = f'count(ALERTS{{alertname="{alert}",alertstate="firing"}})'
    good = {"walferry_leader": "1"}.get(series, "0")

    run_promtool(
        promtool,
        tmp_path,
        [
            {
                "input_series": [{"series": series, "values": f"{good} {bad}"}],
                "promql_expr_test": [
                    {"expr": firing, "eval_time": "3m", "exp_samples": []},
                    {
                        "expr": firing,
                        "eval_time": "4m",
                        "exp_samples": [{"labels": "{}", "value": 1}],
                    },
                ],
            }
        ],
    )


def firing_at(minute: int, selector: str, label: str, *values: str) -> dict[str, Any]:
    """Expect these values of a label among the firing alerts that match."""
    return {
        "expr": f'group by ({label}) (ALERTS{{alertstate="firing",{selector}}})',
        "eval_time": f"{minute}m",
        "exp_samples": [{"labels": f'{{{label}="{v}"}}', "value": 1} for v in values],
    }


def test_only_undelivered_events_and_the_wal_limit_page(promtool, tmp_path):
    kinds = set(Kind) - {Kind.FAILOVER}
    series = {"walferry_slots_poll_success": "1x70"} | {
        f'walferry_slot_alarm{{alarm="{kind}",level="critical"}}': "1x70"
        for kind in kinds
    }
    at_once = Kind.UNRESERVED, Kind.AHEAD, Kind.ROWS_DELETED, Kind.TOPIC_LOST
    test = {
        "input_series": [{"series": k, "values": v} for k, v in series.items()],
        "promql_expr_test": [
            firing_at(2, "", "alarm", *at_once),
            # Only an oversized event makes the alarm for parked events critical.
            firing_at(70, 'severity="critical"', "alarm", *PAGING, Kind.PARKED),
            firing_at(70, 'severity="warning"', "alarm", *(kinds - PAGING)),
        ],
    }

    run_promtool(promtool, tmp_path, [test])


def test_job_that_is_down_or_stuck_pages_unless_it_was_removed(promtool, tmp_path):
    gone, down = "1 1 stale", "1 1 0x10"
    series = {
        'walferry_leader{job="crashed"}': gone,
        'up{job="crashed"}': down,
        'walferry_leader{job="removed"}': gone,
        'up{job="removed"}': gone,
        'walferry_leader{job="pair",instance="a"}': "1x12",
        'up{job="pair",instance="b"}': down,
        'up{job="no relay"}': down,
        'walferry_leader{job="stuck"}': "0 1 " * 6,
        'walferry_state{job="stuck",state="stuck"}': "1 0 " * 6,
    }
    no_leader = 'alertname="WalferryNoLeader"'
    test = {
        "input_series": [{"series": k, "values": v} for k, v in series.items()],
        "promql_expr_test": [firing_at(10, no_leader, "job", "crashed", "stuck")],
    }

    run_promtool(promtool, tmp_path, [test])
