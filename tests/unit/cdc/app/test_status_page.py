"""What the relay's status page says, in each state."""

from typing import Any
lazy from collections.abc import Mapping

import pytest

from cdc.app.progress import Sample
from cdc.app.status_page import SENTENCES, relay_page
from cdc.position import MismatchCause, SlotGone, SourceMismatch
from cdc.relay.health import Evidence, Readiness, assess
from cdc.runtime.relay_states import OPERATOR, State
from cdc.sinks import TopicCount
from cdc.sources.slot.watch import own_slot
from slots.alarm_tracker import Alarms
from slots.state import Finding, History, Limits, WalStatus
from slots.watch import View
from tests.unit.cdc.relay.parts import stored_position
from tests.unit.slots.readings import at, behind, idle, reading, seen, slot
from walferry_base.errors import ServerUnavailable
from walferry_base.units import MB
lazy from slots.page import Page

NOW_S = 1_800_000_000.0
WELL = {
    "name": "shop.a",
    "slot": "a",
    "state": "streaming",
    "ready": True,
    "reason": "streaming",
    "remedy": "",
    "runbook": "",
    "troubles": [],
    "oldest_unacked_s": 0.0,
}
CHECK = "`cdc check`"


def page(
    *,
    mismatch: SourceMismatch | None = None,
    samples: list[tuple[float, Sample]] | None = None,
    taken: Mapping[str, TopicCount] | None = None,
    view: View | None = None,
    limits: Limits | None = None,
    postgres_fails: bool = False,
    **status: Any,
) -> Page:
    status = WELL | status
    found = Readiness(status["state"], status["ready"], status["reason"])
    alarms = view.alarms if view else ()
    evidence = Evidence(
        state=found.state,
        obstacles=found.obstacles("the relay"),
        postgres_fails=postgres_fails,
        parked=status.get("parked_events", 0),
        alarms=[Finding(one.kind, one.level, one.text, one.remedy) for one in alarms],
    )
    return relay_page(
        status,
        assess(evidence),
        mismatch=mismatch,
        samples=samples or [],
        taken=taken or {},
        view=view,
        source=own_slot(view, limits or Limits(), "a"),
        now_s=NOW_S,
    )


def numbers(shown: Page) -> dict[str, str]:
    return {one.label: one.value for one in shown.sections[0].figures}


def test_streaming_relay_shows_no_advice() -> None:
    shown = page(view=seen(reading(slot("a"), slot("b"))))

    assert (shown.level, shown.reason, shown.advice) == ("ok", "", [])
    assert shown.sentence == "Events are published as they are committed"
    assert [one.title for one in shown.sections] == ["Events", "Slot a"]


@pytest.mark.parametrize("state", State)
def test_every_state_has_a_summary_and_a_severity(
    state: State,
) -> None:
    shown = page(state=state.value, ready=state is State.STREAMING, reason=state.value)

    assert shown.sentence == SENTENCES[state]
    assert (shown.level == "critical") == (state in OPERATOR | {State.STUCK})


def test_unresponsive_broker_is_shown_with_a_remedy() -> None:
    silence = "Kafka at k:9092 has acknowledged nothing for 9 s: no answer"
    missing = "topic 'typo' does not exist on Kafka at k:9092: create it"

    shown = page(ready=False, reason=silence, troubles=[silence, missing])

    assert (shown.level, shown.sentence) == ("warning", "Delivery is delayed")
    assert shown.reason == silence
    assert [one.text for one in shown.advice] == ["", missing]
    assert CHECK in shown.advice[0].remedies[0]


def test_error_is_shown_with_its_remedy() -> None:
    failed: dict[str, Any] = {
        "state": "retrying",
        "ready": False,
        "reason": "retrying: k:9092: refused",
        "runbook": "a#b",
    }

    shown = page(**failed, remedy="start it")

    assert (shown.level, shown.reason) == ("warning", "k:9092: refused")
    (advice,) = shown.advice
    assert (advice.remedies, advice.runbook) == (["Start it"], "a#b")
    assert numbers(shown)["Oldest pending event"] == "unknown"
    assert [one.remedies for one in page(**failed).advice] == [[]]


def test_lost_slot_shows_each_recovery_choice_once() -> None:
    error = SlotGone(
        "slot a is lost", cause=MismatchCause.INVALIDATED, position=stored_position(5)
    )
    lost = seen(reading(idle("a", wal_status=WalStatus.LOST, is_walferry=True)))
    assert lost.alarms

    shown = page(
        mismatch=error, view=lost, state="slot_lost", reason=f"slot_lost: {error}"
    )

    (advice,) = shown.advice
    assert shown.reason == "slot a is lost"
    assert [one.split("`")[1] for one in advice.remedies] == list(error.choices)
    assert "may be missing" in advice.facts


def test_slot_alarm_is_shown_even_while_events_are_published() -> None:
    limits = Limits.of({"lag": ":1MB"})
    view = seen(reading(behind(30 * MB)), limits=limits)

    shown = page(view=view, limits=limits)

    assert shown.sentence == "Events are published, but something needs attention"
    assert (shown.level, shown.sections[1].level) == ("critical", "critical")
    assert "`slots why a`" in shown.advice[0].remedies[0]


def test_unreadable_slot_shows_no_stale_figures() -> None:
    """The failure is reported separately only if the relay can reach the server."""
    refused = "db:5432: connection refused"
    alarms = Alarms(Limits())
    alarms.failed(refused, at(0))
    alarms.failed(refused, at(120))
    view = View(error=ServerUnavailable(refused), history=History(), alarms=alarms.up)

    shown = page(view=view)
    away = page(
        view=view,
        state="retrying",
        ready=False,
        reason=f"retrying: {refused}",
        postgres_fails=True,
    )

    assert shown.sections[1].note == f"cannot be read: {refused}"
    assert shown.sections[1].figures == []
    assert (len(shown.advice), len(away.advice)) == (1, 0)


def test_standby_shows_no_delivery_figures() -> None:
    shown = page(state="standby", reason="standby: another relay leads")

    assert (shown.level, shown.reason) == ("ok", "another relay leads")
    assert shown.sections == []


def test_page_shows_rate_latency_and_oldest_event() -> None:
    samples = [(32.0, Sample(0, 1250, 0.012, 0.0)), (2.0, Sample(30, 0.0, None, 31.0))]

    shown = page(samples=samples, oldest_unacked_s=33.0)
    rate, latency, oldest = shown.sections[0].figures

    assert rate.value == "0"
    assert rate.curve is not None
    assert rate.curve.top == "1,250"
    assert latency.value == "12 ms"
    assert latency.note == "from commit to acknowledgement; the latest 32 s ago"
    assert oldest.value == "33 s"
    assert numbers(page()) == {
        "Events per second": "0",
        "Latency": "-",
        "Oldest pending event": "< 1 s",
    }


def test_ready_leader_with_waiting_events_gets_advice() -> None:
    (advice,) = page(
        reason="a key waits", troubles=["a key waits"], remedy="Fix it"
    ).advice

    assert advice.remedies == ["Fix it"]
    assert advice.runbook


def test_parked_events_are_shown_when_there_are_some() -> None:
    assert numbers(page(parked_events=1200))["Parked events"] == "1,200"
    assert "Parked events" not in numbers(page(parked_events=0))


def test_topics_are_shown_by_name_with_their_latest_event() -> None:
    few = {"b": TopicCount(1, NOW_S - 1), "a": TopicCount(12_345, NOW_S - 240)}
    many = {f"t{number:02}": TopicCount(1, NOW_S - number) for number in range(25)}

    (table,) = page(taken=few).tables
    (longer,) = page(taken=many).tables

    assert table.rows == [
        ["a", "12,345 events", "4 min ago"],
        ["b", "1 event", "just now"],
    ]
    assert [row[0] for row in longer.rows] == sorted(many)[:20]
    assert longer.note == "the 20 most recently active; 5 more are not shown"
