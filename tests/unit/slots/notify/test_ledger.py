"""A destination ends up knowing what is true, and hears nothing twice without need."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slots.notify.ledger import UNSENT_CLEARS_LIMIT, Ledger
from slots.notify.notice import OpenAlarm
from slots.state import Level
from tests.unit.slots.notify.notices import notice
from tests.unit.slots.readings import at
from walferry_base.notify.pagers import Paging

HOUR = 3600
A, B = notice("a", detail="5 GB"), notice("b", level=Level.WARNING)
LEFT_OPEN = {A.key: OpenAlarm(A, at(0), at(0))}
STOPPED = notice(kind="consumer")


def new(*, is_pager=False, skips_repeats=True):
    paging = Paging.SHARED if is_pager else Paging.NONE
    return Ledger(paging, page_after_s=180, skips_repeats=skips_repeats)


def sends(ledger, seconds, *notices, judged=(), inherited=None):
    ledger.show(notices, judged, at(seconds))
    messages = ledger.due(inherited or {}, at(seconds))
    for message in messages:
        ledger.accepted(message)
    return [f"{one.state} {one.notice.slot_name}" for one in messages]


@given(
    is_pager=st.booleans(),
    steps=st.lists(
        st.tuples(
            st.dictionaries(st.sampled_from("ab"), st.sampled_from(list(Level)[1:])),
            st.sampled_from(["accepted", "refused", "answer lost", "request lost"]),
        ),
        min_size=1,
    ),
)
def test_receiver_has_the_current_state_after_any_outage(is_pager, steps):
    ledger, known = new(is_pager=is_pager), {}

    for levels, outcome in [*steps, (steps[-1][0], "accepted")]:
        ledger.show([notice(k, level=v) for k, v in levels.items()], (), at(0))
        for message in ledger.due({}, at(0)):
            if outcome in ("accepted", "answer lost"):
                known[message.notice.slot_name] = message.notice.level
                if message.clears:
                    del known[message.notice.slot_name]
            if outcome == "accepted":
                ledger.accepted(message)
            else:
                ledger.failed(message, is_uncertain=outcome != "refused")

    least = Level.CRITICAL if is_pager else Level.WARNING
    assert known == {name: level for name, level in levels.items() if level >= least}
    assert not ledger.due({}, at(0))


def test_only_a_critical_alarm_has_reminders():
    ledger = new()

    assert sends(ledger, 0, B, A) == ["raised a", "raised b"]
    assert not sends(ledger, 4 * HOUR - 1, A, B)
    assert sends(ledger, 4 * HOUR, A, B) == ["raised a"]
    assert not sends(ledger, 5 * HOUR, A, B)


def test_failing_alarm_lets_others_pass_and_is_dropped_once_it_heals():
    ledger = new()
    ledger.show([A, B], (), at(0))

    ledger.failed(ledger.due({}, at(0))[0], is_uncertain=False)

    assert [message.notice for message in ledger.due({}, at(1))] == [B, A]
    assert not sends(ledger, 2)


def test_unsent_clears_are_bounded():
    ledger = new()
    sends(ledger, 0, *(notice(str(n)) for n in range(UNSENT_CLEARS_LIMIT + 7)))

    assert ledger.show([], (), at(1)) == 7
    assert len(sends(ledger, 2)) == UNSENT_CLEARS_LIMIT


@pytest.mark.parametrize(
    ("options", "seconds", "detail", "is_sent"),
    [
        ({}, 5, "6 GB", False),
        ({}, 5, "another cause", True),
        ({}, 4 * HOUR, "5 GB", True),
        ({"is_pager": True}, 5, "5 GB", True),
        ({"skips_repeats": False}, 5, "5 GB", True),
    ],
)
def test_restart_repeats_only_what_may_be_news(options, seconds, detail, is_sent):
    sent = sends(new(**options), seconds, notice(detail=detail), inherited=LEFT_OPEN)

    assert bool(sent) == is_sent


def test_inherited_alarm_is_cleared_only_once_it_is_ruled_out():
    ledger = new()

    assert not sends(ledger, HOUR, inherited=LEFT_OPEN)
    assert sends(ledger, HOUR, judged=[A.key], inherited=LEFT_OPEN) == ["cleared a"]
    assert not sends(ledger, HOUR, judged=[A.key], inherited=LEFT_OPEN)


def test_alarm_of_a_neighbour_stays_while_the_neighbour_finds_it_true():
    ledger = new()
    sends(ledger, -1, judged=[A.key])
    files = {A.key: OpenAlarm(A, at(0), at(9 * HOUR))}

    sent = [
        sends(ledger, 9 * HOUR + s, judged=[A.key], inherited=files) for s in (179, 180)
    ]

    assert sent == [[], ["cleared a"]]


def test_new_cause_is_sent_once_it_has_settled():
    ledger, other = new(), replace(A, remedy="cdc recover")
    sends(ledger, 0, A)

    assert not any(sends(ledger, s, (A, other)[s // 10 % 2]) for s in range(990))
    assert [s for s in range(990, 2000) if sends(ledger, s, other)] == [1020]


def test_exiting_process_sends_a_new_cause_at_once():
    ledger = new()
    sends(ledger, 0, A)

    ledger.finish()

    assert sends(ledger, 1, replace(A, remedy="cdc recover")) == ["raised a"]


def test_restarts_of_a_broken_pod_reopen_an_incident_only_with_the_reminder():
    suspected = replace(A, is_certain=False)

    sent = [
        sends(new(is_pager=True), s, suspected, inherited=LEFT_OPEN) for s in (899, 900)
    ]

    assert sent == [[], ["raised a"]]


def test_suspicion_that_comes_true_reopens_the_incident():
    ledger = new(is_pager=True)
    sends(ledger, 0, replace(A, is_certain=False), inherited=LEFT_OPEN)
    sends(ledger, 300, A, inherited=LEFT_OPEN)

    assert sends(ledger, 330, A, inherited=LEFT_OPEN) == ["raised a"]


def test_delivering_leader_keeps_resolving_what_a_failed_pod_may_have_opened():
    ledger, judged = new(is_pager=True), [STOPPED.key]

    assert [s for s in range(600) if sends(ledger, s, judged=judged)] == [180, 360, 540]


def test_leader_resolves_nothing_on_old_evidence():
    ledger, judged = new(is_pager=True), [STOPPED.key]
    sends(ledger, 0, judged=judged)

    assert not ledger.due({}, at(HOUR))
    assert not sends(ledger, HOUR)
    assert not sends(ledger, HOUR + 179, judged=judged)


def test_pager_is_swept_of_what_another_host_may_have_opened():
    cannot_page = notice("p", kind="child_tables")
    ledger, judged = new(is_pager=True), [A.key, cannot_page.key]

    sent = [sends(ledger, s, judged=judged) for s in (0, 179, 180, HOUR, 5 * HOUR)]

    assert sent == [[], [], ["cleared a"], [], ["cleared a"]]


def test_standby_clears_only_its_own_alarm():
    ledger = new()
    sends(ledger, 0, A, B)

    ledger.hand_over(keeping=A.key)

    assert sends(ledger, 1) == ["cleared a"]
