"""Messages carry no markup, and keep their commands intact."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slots.alarm_tracker import AlarmState
from slots.notify.markup import inert
from slots.notify.notice import Message
from slots.state import Level
from tests.unit.slots.notify.notices import MARKUP, notice
from tests.unit.slots.readings import at

TEXTS = st.lists(st.sampled_from(MARKUP)).map(" ".join)


@given(TEXTS, TEXTS, TEXTS, st.sampled_from(AlarmState))
def test_only_the_fields_for_programs_have_the_raw_text(name, detail, remedy, state):
    message = Message(
        state, notice(name, detail=detail, remedy=remedy), Level.OK, at(0)
    )

    body = message.document()

    assert not [markup for markup in MARKUP if markup in body["text"]]
    assert (body["detail"], body["remedy"]) == (detail, remedy)
    assert len(message.sentence(160)) <= 160


@pytest.mark.parametrize(
    "text",
    [
        "`cdc parked park 00-1`, or CDC_ON_REFUSED=park CDC_SLOT__NAME=a_b",
        "SELECT count(*) FROM _delayed WHERE a <> 1 AND b <= 2 AND c < 3;",
        'GRANT SELECT ON outbox TO "relay@project.iam"',
    ],
)
def test_commands_are_unchanged(text):
    assert inert(text) == text
