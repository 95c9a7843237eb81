"""When a quota counts as limiting, and how much may be unacknowledged under it."""

from cdc.sinks.kafka.client.quota import MIN_BUDGET_BYTES, WINDOW_S, Quota


def test_brief_throttling_counts_only_if_it_is_frequent():
    rare, frequent = Quota(), Quota()
    for step in range(100):
        rare.throttled(0.05, now=10 * step)
        frequent.throttled(0.05, now=step / 10)

    assert not Quota().is_limiting(0)
    assert not rare.is_limiting(990)
    assert frequent.is_limiting(10)


def test_throttle_time_counts_until_well_after_its_end():
    quota = Quota()
    quota.throttled(90, now=0)
    quota.throttled(0.1, now=1)

    assert quota.throttled_until == 90
    assert quota.is_limiting(89 + WINDOW_S)
    assert not quota.is_limiting(91 + WINDOW_S)


def test_budget_follows_the_recent_throughput():
    quota = Quota()
    for second in range(100):
        quota.acknowledged(1_000_000, now=second)

    assert 1_000_000 < quota.budget_bytes(100) < 2_000_000
    assert quota.budget_bytes(101 + WINDOW_S) == MIN_BUDGET_BYTES
