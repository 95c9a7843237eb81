"""The histograms of handler calls, and of the time from a commit to its effect."""

from concurrent.futures import ThreadPoolExecutor
from math import inf

import pytest

from cdc.outbox.times import time_text
from walferry.inbox.message import Message
from walferry.inbox.timings import Timings

COMMITTED_S = 1_800_000_000


def delays(header, now_s):
    timings = Timings()
    timings.note_effect(Message(headers=(("cdc.committed", header),)), now_s)
    return timings.effect.snapshot()


def test_buckets_are_cumulative_and_include_their_bound():
    timings = Timings()
    for seconds in (0.25, 0.5, 1000):
        timings.note_handler(seconds)

    at_most, sum_s = timings.handler.snapshot()

    assert [at_most[bound] for bound in (0.1, 0.25, 1, 120, inf)] == [0, 1, 2, 2, 3]
    assert sum_s == 1000.75


def test_delay_starts_at_the_time_that_the_relay_writes():
    at_most, sum_s = delays(time_text(COMMITTED_S * 10**6 + 500_000), COMMITTED_S + 3)

    assert (at_most[1], at_most[5], sum_s) == (0, 1, 2.5)


def test_commit_in_the_future_counts_as_no_delay():
    at_most, sum_s = delays(time_text(COMMITTED_S * 10**6), COMMITTED_S - 60)

    assert (at_most[0.01], sum_s) == (1, 0)


@pytest.mark.parametrize(
    "header",
    [None, b"", b"now", b"nan", b"\xff\0", b"2026-13-01T00:00:00Z", b"2026-01-31"],
)
def test_missing_or_malformed_header_is_ignored(header):
    at_most, sum_s = delays(header, COMMITTED_S)

    assert (at_most[inf], sum_s) == (0, 0)


def test_threads_lose_no_observation():
    timings = Timings()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(timings.note_handler, [1.0] * 2000))

    at_most, sum_s = timings.handler.snapshot()
    assert (at_most[inf], sum_s) == (2000, 2000)
