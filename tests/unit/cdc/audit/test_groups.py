"""Rates and notes in the report of ``cdc consumers``."""

import pytest

from cdc.audit.groups import GroupsReport, paces
from cdc.sinks.backlogs import Backlog


def sample(unread, progress):
    return [Backlog("billing", "orders", unread, progress=progress)]


def report(backlogs, **changes):
    return GroupsReport(
        relay="shop", backlogs=backlogs, now_s=0, max_age_s=None, **changes
    )


@pytest.mark.parametrize(
    ("before", "after", "shown"),
    [
        ((700, 0), (600, 500), "100/s 0:00:30"),  # 400 have arrived meanwhile
        ((700, 0), (900, 500), "100/s not gaining"),
        ((700, 9), (700, 9), "0/s not gaining"),
        ((0, 0), (0, 6), "1.2/s 0:00:00"),
        ((0, 500), (500, 0), "- -"),
        ((None, None), (5, 5), "- -"),
    ],
)
def test_time_to_catch_up_allows_for_new_events(before, after, shown):
    later = sample(*after)
    _, row = report(later, paces=paces(sample(*before), later, 5)).lines()

    assert row.split()[4:] == shown.split()


def test_groups_that_were_not_checked_are_one_short_note_and_no_alert():
    others = [
        Backlog(f"team-{n}", "", reason="denied", is_checked=False) for n in range(900)
    ]
    found = report(sample(0, 0), unchecked=others)

    _, _, note = found.lines()
    assert "team-0" in note
    assert len(note) < 300
    assert len(found.document()["not_checked"]) == 900
    assert found.is_healthy
    assert b"team" not in found.metrics()
