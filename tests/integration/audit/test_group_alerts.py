"""The alert rules fire on what ``cdc consumers`` writes, and not on ordinary days."""

from collections import defaultdict

import pytest

from cdc.audit.groups import GroupsReport
from cdc.sinks.backlogs import Backlog
from tests.integration.slots.test_alert_rules import run_promtool

MINUTES = 40
BEHIND = {"WalferryGroupBehind": "critical"}


def behind(minute, age_minutes, **changes):
    oldest_ms = (minute - age_minutes) * 60_000
    return Backlog("billing", "orders", 7, oldest_ms=oldest_ms, **changes)


def unknown(_minute):
    return Backlog("billing", "orders", reason="gone")


def series_of(backlog_at, last_run=MINUTES):
    """Return the series of a command that runs every minute, until ``last_run``."""
    values = defaultdict(lambda: ["stale"] * (MINUTES + 1))
    for minute in range(MINUTES + 1):
        ran = min(minute, last_run)
        report = GroupsReport(
            relay="shop", backlogs=[backlog_at(ran)], now_s=ran * 60, max_age_s=None
        )
        for line in report.metrics().decode().splitlines():
            if not line.startswith("#"):
                name, values[name][minute] = line.split()
    return [{"series": name, "values": " ".join(one)} for name, one in values.items()]


def paused(consumer, until_minute):
    name = f'walferry_inbox_paused_until_timestamp_seconds{{consumer="{consumer}"}}'
    return [{"series": name, "values": f"{until_minute * 60}x2 stale"}]


STUCK = series_of(lambda minute: behind(minute, minute))
STORIES = {
    "keeps up": (series_of(lambda minute: behind(minute, 0)), {}),
    "is away for 12 minutes": (series_of(lambda n: behind(n, n if n < 13 else 0)), {}),
    "rebuilds": (series_of(lambda n: behind(n, 9000 - 99 * n if n > 9 else 0)), {}),
    "is paused": (STUCK + paused("billing", 120), {}),
    "is briefly unknown": (
        series_of(lambda n: unknown(n) if 5 < n < 12 else behind(n, 0)),
        {},
    ),
    "is stuck": (STUCK, BEHIND),
    "stays behind": (series_of(lambda minute: behind(minute, 20)), BEHIND),
    "outstays its pause": (STUCK + paused("billing", 20), BEHIND),
    "is stuck while another is paused": (STUCK + paused("shipping", 120), BEHIND),
    "is unknown": (series_of(unknown), {"WalferryGroupUnknown": "warning"}),
    "is stuck and partly unknown": (
        series_of(lambda minute: behind(minute, minute, reason="gone")),
        BEHIND | {"WalferryGroupUnknown": "warning"},
    ),
    "is no longer checked": (
        series_of(lambda minute: behind(minute, 0), last_run=20),
        {"WalferryGroupsNotChecked": "warning"},
    ),
}


@pytest.mark.parametrize("story", STORIES)
def test_alerts_that_fire_for_a_group_that(story, tmp_path):
    series, alerts = STORIES[story]
    fired = 'ALERTS{alertname=~"WalferryGroup.*",alertstate="firing"}[1h]'
    expected = {
        "expr": f"group by (alertname, severity) (max_over_time({fired}))",
        "eval_time": f"{MINUTES}m",
        "exp_samples": [
            {"labels": f'{{alertname="{name}",severity="{severity}"}}', "value": 1}
            for name, severity in alerts.items()
        ],
    }
    run_promtool(
        "promtool", tmp_path, [{"input_series": series, "promql_expr_test": [expected]}]
    )
