"""Backoff between sessions, and the detection of a recurring failure."""

from itertools import islice

from hypothesis import given
from hypothesis import strategies as st

from cdc.relay.reconnect_backoff import RepeatedFailure, delays


@given(
    initial=st.floats(0.01, 5),
    maximum=st.floats(5, 60),
    chances=st.lists(st.floats(0, 0.999), min_size=12, max_size=12),
)
def test_backoff_grows_up_to_the_maximum(
    initial: float, maximum: float, chances: list[float]
) -> None:
    draws = iter(chances)

    pauses = list(islice(delays(initial, maximum, chance=lambda: next(draws)), 12))

    assert len(pauses) == 12
    step = initial
    for pause in pauses:
        assert min(step, maximum) / 2 <= pause <= min(step, maximum)
        step = min(step * 2, maximum)


def test_only_the_same_failure_in_a_row_counts_as_stuck() -> None:
    repeats = RepeatedFailure(3)

    assert [repeats.seen(place) for place in "aabaaa"] == [
        False,
        False,
        False,
        False,
        False,
        True,
    ]
