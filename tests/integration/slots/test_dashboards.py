"""Every panel's query gives a result on Prometheus, and counts each slot once."""

import json
import re
from collections import Counter
from pathlib import Path

import pytest
from prometheus_client import generate_latest

from cdc.audit.report import Report
from cdc.audit.verdicts import Verdict
from cdc.runtime.metrics import RelayMetrics
from cdc.runtime.runtime_state import RuntimeState
from tests.integration.slots.test_alert_rules import run_promtool
from tests.unit.slots.test_deploy import exported

DEPLOY = Path(__file__).parents[3] / "deploy"
SLOT = 'slot_name="walferry",wal_status="lost"'


def queries(dashboard):
    for panel in json.loads((DEPLOY / dashboard).read_text())["panels"]:
        for target in panel.get("targets", ()):  # a row has none
            yield panel["title"], re.sub(r"\$\w+", ".*", target["expr"])


def expect(expression, value):
    samples = [{"labels": "{}", "value": value}]
    return {"expr": expression, "eval_time": "5m", "exp_samples": samples}


def test_every_relay_panel_has_data_from_relay_and_audit(tmp_path):
    runtime = RuntimeState()
    runtime.totals.events += 1
    runtime.totals.errors["sink"] += 1
    runtime.totals.add_latency(0.02)
    metrics = RelayMetrics(runtime)
    report = Report(
        relay="shop", scope="", tolerated={}, counts=Counter([Verdict.VERIFIED])
    )
    text = (generate_latest(metrics.registry) + report.metrics()).decode()
    samples = [line.split() for line in text.splitlines() if line[0] != "#"]
    series = [
        {"series": name, "values": f"{value}+{value}x5"}
        if re.search("_total|_bucket", name)
        else {"series": name, "values": f"{float(value):f}x5"}
        for name, value in samples
    ]
    expected = [
        expect(f"count(({query}) >= 0)", 1)
        for _, query in queries("grafana-relay.json")
        if "walferry_inbox" not in query  # see walferry/test_prometheus.py
    ]

    run_promtool(
        "promtool", tmp_path, [{"input_series": series, "promql_expr_test": expected}]
    )


@pytest.mark.parametrize("active", [0, 1])
def test_slot_seen_by_a_relay_and_a_watch_is_shown_once(tmp_path, active):
    series = [
        {
            "series": f'{name}{{job="{job}",instance="{job}:80",{SLOT}}}',
            "values": f"{active if name == 'walferry_slot_active' else 1}x5",
        }
        for job in ("relay", "watch")
        for name in exported()
    ]
    totals = {"Slots": 1, "Inactive slots": 1 - active, "Lost slots": 1, "Alarms": 1}
    expected = [
        expect(query, totals[title])
        if title in totals
        else expect(f"count({query})", 1)
        for title, query in queries("grafana-slots.json")
    ]

    run_promtool(
        "promtool", tmp_path, [{"input_series": series, "promql_expr_test": expected}]
    )
