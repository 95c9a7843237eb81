import random
from bisect import bisect
from itertools import accumulate

import pytest

from cdc.wal import frames
from cdc.wal.pacing import (
    BACKLOG_INTERVAL_S,
    BULK_INTERVAL_S,
    BURST,
    INTERVAL_S,
    ReadPacing,
)


def after_reads(pacing, count, now=0.0, **read):
    for _ in range(count):
        pacing.count(**{"frames": 1, "size_bytes": 99} | read)
        now = pacing.drained(now=now)
    return now


def read_stream(commits, *, interval_s=None, buffer_bytes=1 << 20, **each):
    """Read commits as the pacing allows; return their delays and the read times."""
    pacing = ReadPacing(lambda: buffer_bytes, interval_s)
    each = {"frames": 3, "size_bytes": 1300, "has_rows": True} | each
    delays, reads, due = [], [], 0.0
    while (first := len(delays)) < len(commits):
        now = max(due, commits[first])
        delays += [now - at for at in commits[first : bisect(commits, now)]]
        count = len(delays) - first
        pacing.count(
            count * each["frames"],
            count * each["size_bytes"],
            has_rows=each["has_rows"],
        )
        due = pacing.drained(now=now)
        reads.append(now)
    return delays, reads


def arrivals(per_second, seconds=2):
    draws = random.Random(0)  # noqa: S311
    gaps = (draws.expovariate(per_second) for _ in range(per_second * seconds))
    return list(accumulate(gaps))


@pytest.mark.parametrize("interval_s", [None, 0.008, 0.1])
def test_quiet_stream_is_never_delayed(interval_s):
    pacing = ReadPacing(lambda: 0, interval_s)
    after_reads(pacing, 100)

    assert after_reads(pacing, BURST - 1, now=60.0) == 60.0
    assert after_reads(pacing, 100, now=60.0, frames=0) == 60.0


@pytest.mark.parametrize(
    ("per_second", "interval_s"), [(100, None), (1400, None), (5000, 0)]
)
def test_random_arrivals_are_read_at_once(per_second, interval_s):
    delays, _ = read_stream(arrivals(per_second), interval_s=interval_s)

    assert max(delays) == 0


@pytest.mark.parametrize(
    ("per_second", "options", "interval_s"),
    [
        (5000, {}, INTERVAL_S),
        (1000, {"frames": 2, "has_rows": False}, INTERVAL_S),
        (1000, {"interval_s": 0.008}, 0.008),
        (1000, {"interval_s": 0.002}, 0.002),
    ],
)
def test_busy_stream_is_read_once_per_interval(per_second, options, interval_s):
    delays, reads = read_stream(arrivals(per_second), **options)

    assert max(delays) <= interval_s + 1e-9
    per_second = bisect(reads, 1.5) - bisect(reads, 0.5)
    assert per_second == pytest.approx(1 / interval_s, rel=0.05)


def test_late_read_of_a_busy_stream_is_followed_by_a_whole_interval():
    pacing = ReadPacing(lambda: 0)
    late = after_reads(pacing, 100, frames=3) + 0.02

    assert after_reads(pacing, 1, late, frames=300) == late + INTERVAL_S


def test_peak_after_a_stall_of_the_server_is_no_backlog():
    commits = [max(at, 1.03) if at > 1 else at for at in arrivals(5000)]
    commits[bisect(commits, 1)] = 1.029  # the first comes alone

    delays, _ = read_stream(commits)

    assert max(delays) <= INTERVAL_S + 1e-9


@pytest.mark.parametrize("interval_s", [None, 0.1])
@pytest.mark.parametrize(
    ("per_second", "size_bytes"), [(20_000, 300), (1000, 100_000)], ids=str
)
def test_pause_ends_before_a_unix_socket_is_full(per_second, size_bytes, interval_s):
    commits = [number / per_second for number in range(2000)]

    delays, _ = read_stream(
        commits, interval_s=interval_s, buffer_bytes=0, size_bytes=size_bytes
    )

    assert max(delays) <= 2 * BULK_INTERVAL_S


@pytest.mark.parametrize("per_second", [10_000, 60_000])
def test_reads_are_spaced_further_apart_only_while_there_is_a_backlog(per_second):
    backlog = [number / per_second for number in range(per_second)]
    live = [1 + at for at in arrivals(5000, 1)]

    delays, reads = read_stream(backlog + live, size_bytes=100)

    assert reads[bisect(reads, 0.2) + 30] == pytest.approx(0.95, abs=BACKLOG_INTERVAL_S)
    assert max(delays[-4500:]) <= INTERVAL_S + 1e-9


@pytest.mark.parametrize(
    ("buffers", "pauses"), [(0.5, True), (0.95, False), (2.5, True)]
)
def test_backlog_is_not_limited_to_one_buffer_per_pause(buffers, pauses):
    pacing = ReadPacing(lambda: 1 << 20)

    now = after_reads(pacing, 3, frames=3000, size_bytes=buffers * (1 << 20))

    assert (now >= BACKLOG_INTERVAL_S) is pauses


def test_keepalive_that_asks_for_a_reply_is_never_coalesced():
    assert frames.is_routine(b"k" + bytes(17))
    assert not frames.is_routine(b"k" + bytes(16) + b"\1")
    assert not frames.is_routine(b"k" + bytes(16))
