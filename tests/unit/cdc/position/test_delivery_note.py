"""The note never covers an event that waits, whatever happens to it."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.outbox.event_position import EventPosition, transaction_of
from cdc.position import acknowledged, parse
from cdc.position.delivery_note import MAX_BYTES, Delivered
from tests.unit.cdc.relay.parts import stored_position
from walferry_base.lsn import Lsn

POSITIONS = st.builds(
    EventPosition,
    *(st.integers(0, (1 << bits) - 1) for bits in (16, 64, 32)),
).map(str)


def at(number, ordinal=0):
    return str(EventPosition(0, number, ordinal))


@given(POSITIONS, st.frozensets(POSITIONS))
def test_note_is_stored_and_read_unchanged(until, waiting):
    delivered = Delivered("here").after(until, waiting)

    position = stored_position().with_fields(delivery_note=delivered.note())

    assert Delivered.read(parse(position.document()).delivery_note, "here") == delivered


@pytest.mark.parametrize(
    "change", [{"scope": "there"}, {"waiting": "AAAA"}, {"waiting": "é"}]
)
def test_foreign_or_damaged_note_covers_nothing(change):
    note = Delivered("here").after(at(9), [at(1)]).note()

    assert Delivered.read(note, "here").covers(at(5))
    assert not Delivered.read(note._replace(**change), "here").covers(at(5))


@given(st.frozensets(st.integers(0, 12)), st.integers(0, 12), st.integers(1, 5))
def test_covered_range_has_only_covered_events(waiting, first, count):
    delivered = Delivered("here").after(at(9), map(at, waiting))
    numbers = range(first, first + count)

    is_covered = delivered.range_test()(
        transaction_of(0, numbers.start), transaction_of(0, numbers.stop)
    )

    # The range that ends with the note's last event is left to ``covers``.
    assert is_covered == all(delivered.covers(at(n)) and n < 9 for n in numbers)


def test_short_session_keeps_what_it_has_not_read():
    earlier = Delivered("here").after(at(8), [at(1), at(2), at(6)])

    later = earlier.after(at(4), [at(2), at(6), at(9)])

    assert [n for n in range(1, 11) if not later.covers(at(n))] == [2, 6, 9, 10]


def test_too_many_waiting_events_shorten_the_note():
    rng = random.Random(1)  # noqa: S311
    numbers = sorted(rng.sample(range(0, 1 << 32, 8), 60_000))
    waiting = [*map(at, numbers)]

    note = Delivered("here").after(at(1 << 32), waiting).note()

    delivered = Delivered.read(note, "here")
    assert len(note.waiting) <= MAX_BYTES
    assert not any(map(delivered.covers, waiting))
    assert delivered.covers(at(numbers[20_000], 1))


@pytest.mark.parametrize(("end_lsn", "is_kept"), [(100, True), (101, False)])
def test_note_is_removed_once_the_position_has_passed_it(end_lsn, is_kept):
    note = Delivered("here").after(at(100), []).note()
    position = stored_position().with_fields(delivery_note=note)

    assert bool(acknowledged(position, Lsn(end_lsn)).delivery_note) is is_kept
