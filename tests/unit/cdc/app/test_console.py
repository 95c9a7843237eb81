"""The terminal output for every log event."""

import ast
import string
from pathlib import Path
from typing import Any
lazy from collections.abc import Iterator

import pytest

import cdc
import slots
import walferry_base
from cdc.app.console import (
    SENTENCES,
    STATES,
    ConsoleLines,
    is_shown,
    show_precise_seconds,
)
from cdc.runtime.relay_states import OPERATOR, State

LEVELS = {"debug", "info", "warning", "error", "critical", "exception"}
DYNAMIC: dict[str, set[str]] = {
    # The possible values of each expression that is used as an event name.
    "self._event": {"resnapshot", "replay"},
    "state.value": {State.WAITING, State.STANDBY},
    "self.state.value": {State.WAITING, State.RETRYING, State.STUCK},
    "name": {"topic_missing", "topic_denied", "topic_stalled", "topic_not_fenced"},
}
FIELDS = set(
    # Before adding a field, make sure that it never holds row content or a secret.
    """
    alarm alarm_level changes compiled deleted detail error events exc_info exit_code
    failed grace_s host kind lag_s lasted_s meaning of partition path plugin port
    position published bytes rate reason remedy retry_in_s rows rows_per_s runbook
    event_id queue read_back server sink partitions replicas min_in_sync
    slot source state table tables topic trouble version waits_s was what window
    """.split()  # noqa: SIM905 - as many lines otherwise
)


def calls() -> Iterator[tuple[str, set[str], bool]]:
    """Yield each log call's event, its fields, and whether it passes further fields."""
    for package in (cdc, slots, walferry_base):
        for path in Path(package.__path__[0]).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_text("utf-8"))):
                if not (isinstance(node, ast.Call) and _is_log(node.func)):
                    continue
                fields = {one.arg for one in node.keywords if one.arg is not None}
                has_more = len(fields) < len(node.keywords)
                first = node.args[0]
                if isinstance(first, ast.Constant):
                    yield str(first.value), fields, has_more
                elif isinstance(node.func, ast.Attribute):
                    for name in DYNAMIC[ast.unparse(first)]:
                        yield str(name), fields, has_more


def _is_log(function: ast.expr) -> bool:
    if isinstance(function, ast.Name):
        return function.id in {"write", "log"}
    return (
        isinstance(function, ast.Attribute)
        and function.attr in LEVELS
        and ast.unparse(function.value) == "_log"
    )


def shown(event: str, *, colours: bool = False, **facts: Any) -> str:
    lines = ConsoleLines(colours=colours)
    return lines(None, "", entry(event, **facts)).partition(" ")[2]


def entry(event: str, **facts: Any) -> dict[str, Any]:
    context = {"level": "info", "logger": "cdc.x", "relay": "shop", "slot": "walferry"}
    return {"event": event, "timestamp": "2026-01-31T12:00:00Z"} | context | facts


def test_fatal_error_links_to_the_runbook() -> None:
    """A retry does not, or the links would flood the terminal."""
    facts: dict[str, Any] = {
        "reason": "no slot",
        "remedy": "cdc init",
        "runbook": "docs/x.md#y",
    }

    assert shown("giving_up", level="error", **facts).splitlines() == [
        "error: Stopped: no slot",
        "         -> cdc init",
        "         more: cdc runbook y",
    ]
    assert "runbook" not in shown("waiting", level="warning", **facts)


def test_every_log_event_has_a_console_message() -> None:
    logged = {event for event, _, _ in calls()}

    assert len(logged) > 30
    assert logged - {"state"} == set(SENTENCES)


def test_console_message_uses_only_fields_that_its_log_event_has() -> None:
    for event, fields, has_more in calls():
        named = {
            name
            for _, name, _, _ in string.Formatter().parse(SENTENCES.get(event, ""))
            if name is not None
        }
        assert has_more or named <= fields | {"where"}, event


def test_no_log_event_has_a_field_for_row_content() -> None:
    assert {name for _, fields, _ in calls() for name in fields} <= FIELDS


def test_every_logged_state_is_announced() -> None:
    logged = {State.STREAMING, State.DRAINING, State.RESNAPSHOT, State.STOPPED}

    assert set(STATES) == {state.value for state in logged | OPERATOR}
    assert not is_shown(entry("state", state="stopped"))
    assert is_shown(entry("state", state="streaming"))
    assert is_shown("a library's own words")


def test_the_remedy_has_a_line_of_its_own() -> None:
    text = shown(
        "prune_failed",
        level="warning",
        table="outbox",
        reason="a right is missing",
        remedy="run `GRANT DELETE`",
    )

    assert text.splitlines() == [
        "warning: Old rows of outbox could not be deleted: a right is missing",
        "         -> run GRANT DELETE",
    ]


def test_event_without_a_template_is_readable() -> None:
    assert shown("cache_cleared") == "Cache cleared"
    assert (
        shown("cache_cleared", reason="it was full", entries=12345, took_s=0.25)
        == "Cache cleared: it was full (entries 12,345, took 250 ms)"
    )
    assert shown("Unclosed client session") == "Unclosed client session"


def test_repeated_failure_is_abbreviated() -> None:
    lines = ConsoleLines(colours=False)
    facts: dict[str, Any] = {
        "reason": "Kafka is away",
        "remedy": "start it",
        "level": "warning",
    }

    first, second, other = (
        lines(None, "", entry("retrying", retry_in_s=wait_s, **(facts | changed)))
        for wait_s, changed in ((0.2, {}), (12.0, {}), (1.5, {"reason": "No route"}))
    )

    assert "Kafka is away; retrying in 200 ms\n         -> start it" in first
    assert second.endswith("warning: Still failing; retrying in 12 s")
    assert "No route; retrying in 1.5 s\n" in other


def test_start_before_init_is_not_shown_as_an_error() -> None:
    facts: dict[str, Any] = {
        "level": "error",
        "kind": "SlotMissing",
        "reason": "no slot",
    }

    assert shown("giving_up", exit_code=3, **facts) == (
        "There is nothing to read from yet: no slot"
    )
    assert shown("giving_up", exit_code=4, **facts) == "error: Stopped: no slot"


@pytest.mark.parametrize(
    ("events", "said"), [(1, "1 event waits"), (2, "2 events wait"), (21, "21 events")]
)
def test_count_of_one_is_singular(events: int, said: str) -> None:
    assert f": {said}" in shown("no_answer", waits_s=9, events=events)


def test_server_wide_alarm_is_shown_without_a_slot_name() -> None:
    facts: dict[str, Any] = {
        "alarm": "reading_failed",
        "detail": "slots cannot be read",
    }

    assert shown("alarm_raised", **facts) == "Slot walferry: slots cannot be read"
    assert shown("alarm_raised", **(facts | {"slot": None})) == "slots cannot be read"


@pytest.mark.parametrize("event", [*SENTENCES, "unheard_of"])
def test_control_characters_and_newlines_are_neutralized(event: str) -> None:
    fields = FIELDS - {"exc_info", "retry_in_s"}
    facts: dict[str, Any] = dict.fromkeys(fields, "a\nb\x1b[2J\rc\u202e")

    text = shown(event, **facts, retry_in_s=1)

    assert text.count("\n") == 1  # the one before the remedy
    assert all(character.isprintable() for character in text.replace("\n", ""))


def test_colours_are_optional() -> None:
    assert "\x1b[33mwarning:\x1b[0m" in shown("x", colours=True, level="warning")
    assert "\x1b" not in shown("x", level="warning")


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0 ms"), (0.0123, "12 ms"), (1.52, "1.5 s"), (75, "1 min 15 s")],
)
def test_durations_have_units(seconds: float, text: str) -> None:
    assert show_precise_seconds(seconds) == text


def test_spaces_inside_a_quoted_remedy_are_kept() -> None:
    assert "--queue 'a  b'" in shown("waiting", remedy="cdc init --queue 'a  b'")


def test_first_snapshot_of_an_empty_table_is_neither_a_warning_nor_a_recovery():
    event = {"event": "recovering", "kind": "first_start", "level": "warning"}
    event["timestamp"] = "2026-01-31T12:00:00Z"

    line = ConsoleLines(colours=False)(None, "", event | {"reason": "a new slot"})

    assert "warning" not in line
    assert "Recover" not in line
    assert not is_shown({"event": "resnapshot", "of": 0})
    assert is_shown({"event": "resnapshot", "of": 1})
