"""A sender against the simulated receivers."""

from itertools import pairwise

import pytest

from tests.simulation.limiters import Bucket, CountsRefusals, Pool, Workers
from tests.simulation.outcomes import delays, utilization, violations
from tests.simulation.run import simulate
from tests.simulation.scenario import Scenario, scenario_of

KNOWN = {
    "small pool": Scenario(Pool(2), status=500, work_s=0.5),
    "full pool with busy keys": Scenario(Pool(1), status=500, work_s=0.5, keys=40),
    "limiter with 403": Scenario(Bucket(10, 0), status=403),
    "haproxy": Scenario(CountsRefusals(20, 10), status=429),
    "nginx": Scenario(Bucket(10, 0), status=503, keys=5),
    "one worker": Scenario(Workers(1), work_s=3),
    "quota header": Scenario(retry_after="always", fault="outage", fault_s=2),
    "long outage": Scenario(fault="outage", fault_s=900),
    "deploy": Scenario(fault="deploy", fault_status=422, fault_s=15),
    "broken replica": Scenario(fault="flaky", share=0.5),
    "oversized": Scenario(fault="poison", fault_status=413, in_a_row=True),
    "firewall": Scenario(fault="poison", fault_status=403),
    "route": Scenario(fault="route", fault_status=502, topics=4),
    "tenant": Scenario(fault="tenant", fault_status=503, share=0.5, in_a_row=True),
    "live, a few errors": Scenario(per_s=1, fault="flaky", share=0.05),
    "live, many errors": Scenario(per_s=10, fault="flaky", share=0.2),
    "live, broken replica": Scenario(
        per_s=10, work_s=0.3, fault="flaky", fault_status=503, share=1 / 3
    ),
    "live, tenant": Scenario(
        per_s=10, keys=200, fault="tenant", fault_status=503, share=0.25, noise=0.01
    ),
    "live, cold start": Scenario(per_s=10, fault="outage", fault_status=429, fault_s=8),
}

# Known misses, each behind a limiter. 168 drains at just under half its limit. In 62
# and 310, a tenant answers 429 too: the first is 5 % late, and the second falls behind.
MISSES = {62, 168, 310}


@pytest.mark.parametrize("name", KNOWN)
def test_known_receiver(name):
    assert [*violations(simulate(KNOWN[name]))] == []


@pytest.mark.parametrize(
    "first", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(20, 500, 20))]
)
def test_twenty_seeds(first):
    for scenario in map(scenario_of, range(first, first + 20)):
        missed = [*violations(simulate(scenario))]
        assert bool(missed) == (scenario.seed in MISSES), (missed, scenario)


def test_healthy_receiver_gets_full_speed():
    assert utilization(simulate(Scenario())) > 0.97


def test_known_limit_covers_all_topics_and_retries():
    run = simulate(Scenario(topics=4, fault="flaky", share=0.02), rate_limit=10)

    assert min(b[0] - a[0] for a, b in pairwise(run.requests)) > 0.097
    assert len(run.arrived) / max(run.arrived.values()) > 9


def test_tenant_with_most_of_the_traffic_does_not_starve_the_others():
    scenario = Scenario(per_s=1, fault="tenant", fault_status=503, share=0.94)
    run = simulate(scenario)

    assert delays(run, set(run.arrived) - run.failing)[-1] < 240


def test_valid_events_beside_a_failing_tenant_arrive_in_a_silent_topic():
    """The limiter has refused some of them, so that they look like the tenant's."""
    run = simulate(
        Scenario(
            Bucket(10, 5), fault="tenant", fault_status=503, share=0.5, is_silent=True
        )
    )

    assert set(range(run.scenario.events)) - run.failing <= set(run.arrived)
