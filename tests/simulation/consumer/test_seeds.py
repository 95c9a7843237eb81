"""No history breaks a rule, whichever steps its seed now stands for."""

import pytest

from tests.simulation.consumer.mutations import MUTATIONS, notice
from tests.simulation.consumer.seeds import plan_of

pytestmark = pytest.mark.postgres
QUICKLY_NOTICED = "no-settling"


@pytest.mark.parametrize("first", range(0, 160, 20))
def test_twenty_seeds_keep_the_rules(play, first):
    outcomes = [play(plan_of(seed)) for seed in range(first, first + 20)]

    assert [str(outcome) for outcome in outcomes if outcome.violation] == []


def test_seed_repeats_its_history(play):
    plan = next(
        plan
        for plan in map(plan_of, range(1000))
        if plan.has_fault("loss") and plan.instances == ({"retry_delay_s": 0.3},)
    )
    first, second = (play(plan, with_trace=True) for _ in range(2))

    assert first.calls
    assert first.calls == second.calls
    assert len(first.trace) == len(second.trace) > 0


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[] if name == QUICKLY_NOTICED else pytest.mark.slow)
        for name in MUTATIONS
    ],
)
def test_mutation_is_noticed(postgres_servers, name):
    assert notice(name, postgres_servers["18"].dsn())
