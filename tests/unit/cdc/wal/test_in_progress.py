"""Streamed transactions come out as ordinary ones, however the frames are read."""

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.errors import DecodeError
from cdc.wal.changes import SkipKind
from cdc.wal.frames import Keepalive
from cdc.wal.in_progress import (
    Aborted,
    AfterRollback,
    Committed,
    Demultiplexer,
    Uncommitted,
    as_ordinary,
)
from tests.unit.cdc.wal.messages import begin, commit, insert, relation
from walferry_base.lsn import Lsn

STOP = b"E"
OLD = relation(1, "public", "outbox", [("id", 25)])
NEW = relation(1, "public", "outbox", [("key", 25)])
TYPE = b"Y\0\0\x40\0\0bytea\0"
ORIGIN = b"O" + bytes(8) + b"elsewhere\0"
# Its first field equals the tag of a Stream Start.
KEEPALIVE = Keepalive(Lsn(ord("S")), 0, reply_requested=False)
A, B, C = (insert(1, [value]) for value in "abc")


def start(xid, *, is_first=True):
    return struct.pack("!cI?", b"S", xid, is_first)


def stream_commit(xid):
    return struct.pack("!cIBQQq", b"c", xid, 0, 100 * xid, 100 * xid + 1, 0)


def abort(xid, aborted_xid):
    return struct.pack("!cII", b"A", xid, aborted_xid)


def by(xid, *messages):
    return [message[:1] + xid.to_bytes(4) + message[1:] for message in messages]


def whole(xid, *messages):
    return [
        begin(commit_lsn=100 * xid, committed_at=0, xid=xid),
        *messages,
        commit(commit_lsn=100 * xid, end_lsn=100 * xid + 1),
    ]


def is_outbox(table):
    return table.name == "outbox"


def parts_of(frames, kind):
    parts = Demultiplexer(is_outbox).split(frames)
    return [part for part in parts if isinstance(part, kind)]


def handed_on(frames, read_size=100):
    demultiplexer, kept, result = Demultiplexer(is_outbox), {}, []
    for at in range(0, len(frames), read_size):
        for part in demultiplexer.split(frames[at : at + read_size]):
            match part:
                case Uncommitted(xid, messages):
                    kept.setdefault(xid, []).extend(messages)
                case Aborted(xid):
                    del kept[xid]
                case Committed(xid, first, end):
                    result += [first, *as_ordinary(kept.pop(xid, []), ()), *end]
                case list():
                    result += part
    assert not kept
    return result


@given(st.integers(1, 30))
def test_interleaved_transactions_come_whole_and_in_commit_order(read_size):
    frames = [
        *whole(1, OLD, A),
        *(start(4), ORIGIN, *by(4, TYPE, OLD), KEEPALIVE, *by(4, A), STOP),
        *(start(9), *by(9, OLD, C), STOP),
        *whole(2, B),
        *(start(3), STOP, stream_commit(3)),
        *(abort(9, 9), abort(4, 5), abort(7, 7)),
        *(start(4, is_first=False), *by(6, B), STOP, stream_commit(4), KEEPALIVE),
    ]

    assert handed_on(frames, read_size) == [
        *whole(1, OLD, A),
        KEEPALIVE,
        *whole(2, B),
        *whole(3),
        *(abort(9, 9), abort(4, 5), abort(7, 7)),
        *whole(4, ORIGIN, TYPE, OLD, A, B),
        KEEPALIVE,
    ]


@given(st.integers(1, 10))
def test_commit_does_not_bring_back_an_outdated_layout(read_size):
    frames = [start(2), *by(2, OLD, A), STOP, *whole(1, NEW, B), stream_commit(2)]

    assert handed_on(frames, read_size) == [*whole(1, NEW, B), *whole(2, OLD, A, NEW)]


def test_rolled_back_savepoint_loses_its_changes_but_not_its_definitions():
    messages = [ORIGIN, *by(2, TYPE, OLD, A, b"T"), *by(1, B), *by(3, C), *by(4, NEW)]

    assert as_ordinary(messages, {2}) == [ORIGIN, TYPE, OLD, B, C, NEW]


def test_commit_lists_the_savepoints_that_wrote_each_block():
    frames = [
        *(start(1), ORIGIN, *by(3, OLD, A, B), *by(2, b"T"), *by(1, C), STOP),
        *(start(1, is_first=False), *by(1, A), *by(4, NEW), STOP),
        *(start(1, is_first=False), *by(5, A), STOP, stream_commit(1)),
    ]

    (committed,) = parts_of(frames, Committed)

    assert list(map(list, committed.savepoints)) == [[3, 2], [5]]


@given(st.integers(1, 20))
def test_rows_that_cannot_become_events_are_counted_and_not_kept(read_size):
    other, row = relation(2, "public", "users", [("id", 25)]), insert(2, ["secret"])
    renamed = relation(2, "public", "outbox", [("id", 25)])
    update, delete = b"U" + row[1:], b"D" + A[1:]
    sent = OLD, other, row, A, update, delete, delete, row, renamed, row
    frames = [start(1), *by(1, *sent), STOP, stream_commit(1)]

    kept = OLD, other, A, delete[:5], renamed, row
    assert handed_on(frames, read_size) == whole(1, *kept)
    assert parts_of(frames, Committed)[0].dropped == {
        SkipKind.FOREIGN_INSERT: 2,
        SkipKind.UPDATE: 1,
        SkipKind.DELETE: 1,
    }


def test_each_block_after_a_rollback_is_announced():
    later = start(1, is_first=False), STOP, start(2, is_first=False), STOP
    frames = [start(1), STOP, start(2), STOP, *later, abort(1, 3), *later, *later]

    assert parts_of(frames, AfterRollback) == [AfterRollback(1)] * 2


@pytest.mark.parametrize(
    "frames",
    [
        [b""],
        [STOP],
        [start(1)[:-1]],
        [start(1), start(2)],
        [start(1), stream_commit(1)],
        [start(1), *whole(2)],
        [start(1), STOP, start(1)],
        [start(1, is_first=False)],
        [stream_commit(1)],
    ],
)
def test_malformed_stream_is_an_error(frames):
    with pytest.raises(DecodeError):
        handed_on(frames)
