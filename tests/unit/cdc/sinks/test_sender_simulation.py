"""A sender against the simulated receivers."""

from dataclasses import replace
from itertools import pairwise

import pytest

from tests.simulation.limiters import Bucket, CountsRefusals, Pool, Workers
from tests.simulation.outcomes import capacity, utilization, violations
from tests.simulation.run import simulate
from tests.simulation.scenario import Scenario, scenario_of

KNOWN = {
    "small pool": Scenario(Pool(2), status=500, work_s=0.5),
    "full pool with busy keys": Scenario(Pool(1), status=500, work_s=0.5, keys=40),
    "limiter with 403": Scenario(Bucket(10, 0), status=403),
    "haproxy": Scenario(CountsRefusals(20, 10), status=429),
    "one worker": Scenario(Workers(1), work_s=3),
    "quota header": Scenario(retry_after="always", fault="outage", fault_s=2),
    "long outage": Scenario(fault="outage", fault_s=900),
    "deploy": Scenario(fault="deploy", fault_status=422, fault_s=15),
    "broken replica": Scenario(fault="flaky", share=0.5),
    "oversized": Scenario(fault="poison", fault_status=413, in_a_row=True),
    "firewall": Scenario(fault="poison", fault_status=403),
    "route": Scenario(fault="route", fault_status=502, topics=4),
    "tenant": Scenario(fault="tenant", fault_status=503, share=0.5, in_a_row=True),
}


@pytest.mark.parametrize("name", KNOWN)
def test_known_receiver(name):
    assert [*violations(simulate(KNOWN[name]))] == []


@pytest.mark.parametrize(
    "first", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(20, 500, 20))]
)
def test_twenty_seeds(first):
    for scenario in map(scenario_of, range(first, first + 20)):
        assert [*violations(simulate(scenario))] == [], scenario


def test_healthy_receiver_gets_full_speed():
    assert utilization(simulate(Scenario())) > 0.97


def test_known_limit_covers_all_topics_and_retries():
    run = simulate(Scenario(topics=4, fault="flaky", share=0.02), rate_limit=10)

    assert min(b[0] - a[0] for a, b in pairwise(run.requests)) > 0.097
    assert len(run.arrived) / max(run.arrived.values()) > 9


@pytest.mark.parametrize("seed", [471, 537, 624, 990])
def test_failing_tenant_in_a_silent_topic_delays_others_for_a_bounded_time(seed):
    """The limiter has refused some valid events, which now look like the tenant's."""
    run = simulate(replace(scenario_of(seed), is_silent=True))
    others = set(range(run.scenario.events)) - run.failing

    assert others <= set(run.arrived)
    drained_s = run.scenario.events / (capacity(run) / 4)
    assert max(run.arrived[n] for n in others) < drained_s + 1800
