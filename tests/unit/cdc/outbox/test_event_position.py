import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.outbox.event import reference_of
from cdc.outbox.event_position import EventPosition, commit_lsn_in, transaction_of
from cdc.position.record import end_of
from tests.unit.cdc.position.positions import position
from walferry_base.lsn import Lsn

POSITIONS = st.builds(
    EventPosition, *(st.integers(0, 2**bits - 1) for bits in (16, 64, 32))
)


@given(POSITIONS, POSITIONS)
def test_positions_round_trip_and_compare_as_text(one, other):
    assert EventPosition.parse(str(one)) == one
    assert transaction_of(*one[:2]) == str(one)[:21]
    assert commit_lsn_in(str(one)) == one.number
    assert (str(one) < str(other)) == (one < other)


def test_position_keeps_its_released_format():
    assert str(EventPosition(1, 0xABC, 2)) == "0001-0000000000000ABC-00000002"


@pytest.mark.parametrize("text", ["", "1-2-3", "0001-0000000000000ABC-00000002\n"])
def test_other_text_is_not_a_position(text):
    with pytest.raises(ValueError, match="is not a cdc"):
        EventPosition.parse(text)


@pytest.mark.parametrize("end", [999, 1000, 1001])
def test_end_of_a_stored_position_has_the_epoch_of_its_events(end):
    stored = position(end, epoch=3, epoch_starts=(Lsn(1000),))

    assert end_of(stored.document()) == (stored.epoch_at(Lsn(end)), end)


def test_event_is_identified_by_its_position_header_or_else_by_its_id():
    """A replayed event has no ``cdc.position`` header."""
    assert reference_of([("id", b"7"), ("cdc.position", b"p")]) == "p"
    assert reference_of([("id", b"7"), ("cdc.replay", b"r")]) == "id:7"
