"""Which of a stream's transactions a snapshot shows."""

import struct

import pytest

from cdc.wal.frames import POSTGRES_EPOCH_US, Keepalive
from cdc.wal.visibility import (
    Visibility,
    first_unseen,
    has_commit_after,
    needs_snapshot,
)
from cdc.wal.xids import RANGE, truncated

SNAPSHOT = Visibility.parse("10:14:10,12")
KEEPALIVE = Keepalive(66, 0, reply_requested=False)


def transaction(xid, *, is_json, rows=1):
    if is_json:
        kinds = b"B", *[b"I"] * rows, b"C"
        return [b'{"action":"%b","xid":%d}' % (kind, xid) for kind in kinds]
    return [b"B" + struct.pack("!QqI", 1, 2, xid), *[b"I"] * rows, b"C"]


@pytest.mark.parametrize("base", [0, RANGE - 12, 3 * RANGE])
def test_snapshot_shows_what_had_ended_also_across_a_wraparound(base):
    snapshot = Visibility(base + 10, base + 14, (base + 10, base + 12))
    shown = [xid for xid in range(8, 17) if snapshot.shows(truncated(base + xid))]
    assert shown == [8, 9, 11, 13]


@pytest.mark.parametrize(
    ("later", "includes"),
    [
        ("10:14:10,12", True),
        ("12:20:12,14,19", True),
        ("10:13:10,12", False),
        ("10:20:10,11", False),
    ],
)
def test_snapshot_includes_another_if_it_shows_all_its_commits(later, includes):
    assert Visibility.parse(later).includes(SNAPSHOT) is includes


@pytest.mark.parametrize("is_json", [False, True])
class TestFirstUnseen:
    def test_is_found_among_visible_ones(self, is_json):
        frames = [KEEPALIVE, b""]
        for xid in (11, 12, 13, 14):
            frames += transaction(xid, is_json=is_json)

        assert first_unseen(frames, SNAPSHOT, is_json=is_json) == (5, 12)
        assert first_unseen(frames, None, is_json=is_json) == (2, 11)
        assert first_unseen(frames[:5], SNAPSHOT, is_json=is_json) is None

    @pytest.mark.parametrize(
        ("xids", "unseen"),
        [([], None), ([8, 9], None), ([9, 10], (3, 10)), ([9, 12, RANGE - 1], (3, 12))],
    )
    def test_may_follow_a_backlog(self, is_json, xids, unseen):
        frames = [one for xid in xids for one in transaction(xid, is_json=is_json)]
        assert first_unseen(frames, SNAPSHOT, is_json=is_json) == unseen

    def test_is_not_an_empty_transaction(self, is_json):
        frames = transaction(12, is_json=is_json, rows=0)
        assert first_unseen(frames, SNAPSHOT, is_json=is_json) is None

    @pytest.mark.parametrize("rest", [[], [KEEPALIVE]])
    def test_may_be_one_whose_rows_have_not_arrived(self, is_json, rest):
        frames = transaction(12, is_json=is_json)[:1] + rest
        assert first_unseen(frames, SNAPSHOT, is_json=is_json) == (0, 12)


@pytest.mark.parametrize(
    "begin",
    [
        b"B" + struct.pack("!QqI", 1, 2, 11),
        b'{"action":"B","xid":11,"timestamp":"2000-01-01 00:00:00.000002+00"}',
    ],
    ids=["pgoutput", "wal2json"],
)
def test_commit_time_is_read_from_the_begin(begin):
    frames, is_json = [KEEPALIVE, b"C", begin], begin.startswith(b"{")
    assert has_commit_after(frames, POSTGRES_EPOCH_US + 1, is_json=is_json)
    assert not has_commit_after(frames, POSTGRES_EPOCH_US + 2, is_json=is_json)


@pytest.mark.parametrize("is_json", [False, True])
@pytest.mark.parametrize(
    ("xids", "already_passed", "is_needed"),
    [
        pytest.param([14], 0, True, id="nothing is visible"),
        pytest.param([13, 14, 15], 0, True, id="a few wait for the others"),
        pytest.param([11, 13, 14], 0, False, id="most need no round trip"),
        pytest.param([13, 14, 15], 1, False, id="a transaction is not cut"),
        pytest.param([13, 14, 15], 2, False, id="nor is its commit held"),
    ],
)
def test_what_waits_for_a_new_snapshot(is_json, xids, already_passed, is_needed):
    frames = [one for xid in xids for one in transaction(xid, is_json=is_json)]
    del frames[:already_passed]
    unseen = first_unseen(frames, SNAPSHOT, is_json=is_json)

    assert needs_snapshot(frames, unseen, is_json=is_json) is is_needed
