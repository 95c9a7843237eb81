"""The alert rules fire on the metrics that an audit writes."""

from collections import Counter

from cdc.audit.problems import Problem
from cdc.audit.report import Report
from cdc.audit.verdicts import Verdict
from tests.integration.slots.test_alert_rules import run_promtool


def test_audit_problems_alert_at_once_and_a_stale_audit_after_a_day(tmp_path):
    report = Report(
        relay="shop",
        scope="",
        tolerated={},
        counts=Counter([Verdict.MISSING]),
        blind_spots=[Problem("", "")],
    )
    lines = report.metrics().decode().splitlines()
    series = [
        {"series": name, "values": f"{0 if 'timestamp' in name else value}x1600"}
        for name, value in (line.split() for line in lines if line[0] != "#")
    ]
    expected = [
        {
            "expr": 'count(ALERTS{alertname=~"WalferryAudit.*"})',
            "eval_time": at,
            "exp_samples": [{"labels": "{}", "value": count}],
        }
        for at, count in (("1m", 2), ("26h", 3))
    ]
    run_promtool(
        "promtool", tmp_path, [{"input_series": series, "promql_expr_test": expected}]
    )
