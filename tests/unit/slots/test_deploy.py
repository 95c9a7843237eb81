"""The alert rules, runbook and dashboard are consistent with the code."""

import json
import re
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from cdc.settings.models import AlarmSettings
from slots.alarm_tracker import Alarms
from slots.metrics import SlotMetrics
from slots.state import LIMIT_NAMES, History, Kind, Limits
from slots.state.kinds import Scope
from tests.unit.slots.readings import BEGIN, idle, reading
from walferry_base.runbook import find

ROOT = Path(__file__).parents[3]
RULES = (ROOT / "deploy" / "prometheus-alerts.yml").read_text("utf-8")
RUNBOOK = (ROOT / "docs" / "runbook.md").read_text("utf-8")
DASHBOARD = (ROOT / "deploy" / "grafana-slots.json").read_text("utf-8")

ALERTS = re.findall(r"- alert: (\w+)", RULES)
WATCHED = [kind for kind in Kind if kind.record.scope is not Scope.CHECK]


def exported() -> set[str]:
    """Return the names of every metric that a watch can expose."""
    limits, history, registry = Limits(), History(), CollectorRegistry()
    metrics, alarms = SlotMetrics(registry, limits=limits), Alarms(limits)
    for moment in (0, 100):
        look = reading(idle(), seconds=moment, wal=BEGIN + moment)
        alarms.observe(look, history)
        metrics.update(look, history, alarms.up)
    text = generate_latest(registry).decode()
    return set(re.findall(r"^# TYPE (\w+)", text, re.MULTILINE))


@pytest.mark.parametrize("kind", WATCHED)
def test_every_alarm_has_an_alert(kind: Kind) -> None:
    alert = RULES.partition(f"- alert: {kind.alert}\n")[2].partition("- alert:")[0]

    assert f'walferry_slot_alarm{{alarm="{kind}"}}' in alert
    assert kind.record.can_page or "severity: warning" in alert


def test_rules_name_only_alarms_that_exist() -> None:
    assert set(re.findall(r'alarm="(\w+)"', RULES)) == set(WATCHED)


def test_the_manual_lists_every_rule_that_pages() -> None:
    manual = (ROOT / "docs" / "alerting.md").read_text("utf-8")
    for rule in RULES.split("- alert: ")[1:]:
        name = rule.split()[0].removeprefix("Walferry")
        assert "severity: warning" in rule or f"`{name}`" in manual


def test_dashboards_show_alarms_of_every_kind() -> None:
    """They select no kind by name, so a new one needs no change to them."""
    for path in (ROOT / "deploy").glob("grafana-*.json"):
        assert not re.search(r"\balarm\s*[=!]", path.read_text("utf-8")), path


def test_every_threshold_has_a_setting_with_its_default() -> None:
    defaults = {kind: kind.record.threshold for kind in Kind if kind.record.unit}
    settings = AlarmSettings()

    assert defaults.keys() == {*LIMIT_NAMES} - {"disk", "no_wal_limit"}
    assert {kind: getattr(settings, kind) for kind in defaults} == defaults
    assert settings.limits() == Limits()


@pytest.mark.parametrize("alert", ALERTS)
def test_every_alert_has_a_section_in_the_runbook(alert: str) -> None:
    assert f"docs/runbook.md#{alert.lower()}\n" in RULES
    section = find(alert)
    assert section is not None
    assert f"`{alert}`" in section.markdown, "the section must say what it means"


def test_the_runbook_has_only_alerts_that_exist() -> None:
    anchors = re.findall(r'<a id="(walferry\w+)">', RUNBOOK)

    assert sorted(anchors) == sorted(alert.lower() for alert in ALERTS)
    assert set(re.findall(r"\bWalferry\w+", RUNBOOK)) == set(ALERTS)


def test_rules_and_dashboard_use_metrics_that_exist() -> None:
    used = set(re.findall(r"\bwalferry_slots?_\w+", RULES + DASHBOARD))

    assert used <= exported()


def test_the_dashboard_shows_every_metric() -> None:
    used = set(re.findall(r"\bwalferry_slots?_\w+", DASHBOARD))

    assert exported() <= used


def test_dashboard_panels_do_not_overlap() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in json.loads(DASHBOARD)["panels"]:
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert not cells & taken, panel["title"]
        assert max(x for x, _ in cells) < 24
        taken |= cells


def test_thresholds_named_in_the_runbook_exist() -> None:
    threshold = r"(?:SLOTS|CDC_ALARMS_)_(?!DSN=)([A-Z_]+)=(\w+)"
    for name, value in re.findall(threshold, RUNBOOK):
        Limits.of({name.lower(): value})
