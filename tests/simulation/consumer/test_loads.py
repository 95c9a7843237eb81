"""The loop of ``Inbox.run()`` keeps its promises about time."""

import pytest

from tests.simulation.consumer.loads import Load

pytestmark = pytest.mark.postgres
slow = pytest.mark.slow
SLOW = {"one slow key"}
KNOWN = {
    "every worker is busy": Load(concurrency=2, events=8, work_s=60),
    "one tenant is down": Load(per_s=2, stall_s=90),
    "the only worker stalls": Load(concurrency=1, events=20, stall_s=90),
    "a retry stalls": Load(per_s=10, stall_s=40, is_stall_stored=True),
    "slow retries": Load(events=600, parked=40, retry_s=10),
    "one slow key": Load(concurrency=2, events=1200, keys=1, work_s=1),
    "one quick key": Load(concurrency=2, events=1150, keys=1, work_s=0.02),
    "outage": Load(outage_s=80, failing=0.1, rebalances=2, is_async=True),
    "starts paused": Load(concurrency=1, parked=5, pause_s=30),
    "pause ends in an outage": Load(per_s=5, outage_s=60, pause_at=1, pause_s=20),
}


@pytest.fixture
def simulate(play):
    """Returns the outcome of a load, which must keep all rules."""

    def simulate(load):
        outcome = play(load.plan())
        assert outcome.violation is None
        return outcome

    return simulate


def states(outcome, since, until):
    return {one.state for one in outcome.samples if since < one.at < until}


@pytest.mark.parametrize(
    "name", [pytest.param(one, marks=[slow] if one in SLOW else []) for one in KNOWN]
)
def test_known_load_keeps_the_rules(simulate, name):
    assert len(simulate(KNOWN[name]).calls) >= KNOWN[name].events


def test_passing_stall_is_no_outage_while_other_keys_go_on(simulate):
    outcome = simulate(Load(events=500, keys=200, per_s=20, stall_s=20))

    assert states(outcome, 2, 25) == {"consuming"}


@pytest.mark.parametrize("concurrency", [1, pytest.param(4, marks=slow)])
def test_retries_get_a_third_of_the_time_beside_a_backlog(simulate, concurrency):
    count = 100 * concurrency
    load = Load(concurrency=concurrency, events=count, keys=count, parked=count)
    calls = simulate(load).calls

    # From the first retry beside new events to the last of those, both kinds wait.
    first, *_, until = (call.began for call in calls if not call.is_retry)
    retries = [call for call in calls if call.is_retry and first < call.began < until]
    spent_s = sum(call.ended - call.began for call in retries)
    share = spent_s / (until - retries[0].began) / concurrency
    assert share == pytest.approx(1 / 3, abs=0.04)


@pytest.mark.parametrize(
    ("concurrency", "pause_s"),
    [(4, 150), pytest.param(1, 2 * 3600, marks=slow)],
)
def test_long_pause_keeps_the_backlog_in_the_broker(simulate, concurrency, pause_s):
    traffic = {"concurrency": concurrency, "events": 300, "per_s": 5, "failing": 0.1}
    outcome = simulate(Load(**traffic, pause_at=2, pause_s=pause_s, outage_s=80))

    [(_, ends_at)] = outcome.pauses
    assert states(outcome, 100, ends_at) == {"paused"}
    assert min(one.backlog for one in outcome.samples if 100 < one.at < ends_at) > 250
    resumed = min(call.began for call in outcome.calls if call.began > ends_at)
    assert resumed < ends_at + 3


@pytest.mark.parametrize(
    "outage_s", [6, 7.4, pytest.param(6.7, marks=slow), pytest.param(12.5, marks=slow)]
)
def test_no_handler_starts_between_an_outage_and_the_next_lookup(simulate, outage_s):
    traffic = {"concurrency": 16, "events": 300, "keys": 300, "per_s": 20}
    outcome = simulate(Load(**traffic, outage_s=outage_s, pause_at=5, pause_s=30))

    assert [call for call in outcome.calls if 10 < call.began < 35] == []


def test_outage_shows_only_once_the_pause_is_over(simulate):
    outcome = simulate(Load(pause_s=30, outage_s=60))

    assert states(outcome, 0, 29) == {"paused"}
    assert states(outcome, 31, 65) == {"waiting"}
