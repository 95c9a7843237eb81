"""The relay's states, and the transitions between them."""

import pytest

from cdc.runtime.relay_states import TRANSITIONS, State, transition


def test_every_state_has_transitions_entry() -> None:
    assert set(TRANSITIONS) == set(State)


@pytest.mark.parametrize("state", State)
def test_self_transition_is_always_allowed(state: State) -> None:
    assert transition(state, state) is state


def test_stopped_is_final() -> None:
    with pytest.raises(ValueError, match="no way from stopped to streaming"):
        transition(State.STOPPED, State.STREAMING)


def test_states_are_reachable_and_can_stop() -> None:
    reachable = {State.STARTING}
    for _ in State:
        reachable |= {target for state in reachable for target in TRANSITIONS[state]}

    assert reachable == set(State)
    assert all(
        State.STOPPED in TRANSITIONS[state] for state in State if TRANSITIONS[state]
    )
