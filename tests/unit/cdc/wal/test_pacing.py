import pytest

from cdc.wal import frames
from cdc.wal.pacing import (
    BACKLOG_INTERVAL_S,
    BULK_INTERVAL_S,
    BURST,
    INTERVAL_S,
    LIGHT_INTERVAL_S,
    ReadPacing,
)


def after_reads(pacing, count, now=0.0, **read):
    for _ in range(count):
        pacing.count(**{"frames": 1, "size_bytes": 99} | read)
        now = pacing.drained(now=now)
    return now


def test_quiet_stream_is_never_delayed():
    pacing = ReadPacing(lambda: 0)
    after_reads(pacing, 100)

    assert after_reads(pacing, BURST - 1, now=10.0) == 10.0
    assert after_reads(pacing, 100, now=10.0, frames=0) == 10.0


@pytest.mark.parametrize(
    ("read", "interval_s"),
    [
        ({}, LIGHT_INTERVAL_S),
        ({"frames": 40}, INTERVAL_S),
        ({"frames": 2, "has_rows": False}, INTERVAL_S),
        ({"frames": 500}, BULK_INTERVAL_S),
        ({"size_bytes": 1 << 20}, BULK_INTERVAL_S),
    ],
)
def test_busy_stream_waits_one_interval_at_most(read, interval_s):
    pacing = ReadPacing(lambda: 0)

    due = [after_reads(pacing, 1, **read) for _ in range(100)]

    assert max(due) == due[-1] == pytest.approx(interval_s)


def test_five_hundred_commits_per_second_are_read_at_once():
    pacing = ReadPacing(lambda: 0)
    times = [number / 500 for number in range(1000)]

    assert [after_reads(pacing, 1, now, frames=3) for now in times] == times


def test_reads_are_spaced_further_apart_only_while_there_is_a_backlog():
    pacing = ReadPacing(lambda: 1 << 20)
    assert after_reads(pacing, 1, frames=3000) == 0

    now = after_reads(pacing, 10, frames=3000)

    assert now == pytest.approx(10 * BACKLOG_INTERVAL_S)
    assert after_reads(pacing, 1, now, frames=40) == now + INTERVAL_S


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
