"""Snapshots, numbering, framing and the cutoff of a switch."""

import json
import struct
from dataclasses import replace
from itertools import accumulate

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from cdc.errors import PollMismatch
from cdc.outbox import TableName
from cdc.position import parse
from cdc.position.record import Overlap
from cdc.sources.polling.queries.messages import (
    ROW_HEAD,
    Framer,
    Rows,
    Span,
    insert_prefix,
    relation_message,
)
from cdc.sources.polling.queries.poll import Poll
from cdc.sources.switch_cutoff import CutoffFilter
from cdc.wal import pgoutput
from cdc.wal.changes import Begin, Commit
from cdc.wal.visibility import Visibility
from tests.unit.cdc.relay.parts import stored_position
from walferry_base.lsn import Lsn

POLL = Poll(
    first=100,
    events=3,
    prev=Visibility(5, 5),
    now=Visibility(7, 9, (7,)),
    tables={"public.outbox": 1},
    max_seq=3,
    timeline=1,
    at_us=1_700_000_000_000_000,
)


def shows(snapshot, xid):
    return xid < snapshot.xmax and xid not in snapshot.running


@seed(1)
@given(
    st.sampled_from([10, (1 << 32) - 12]),
    st.sets(st.integers(0, 9)),
    st.sets(st.integers(0, 19)),
)
def test_snapshot_is_extended_by_exactly_the_given_transactions(base, running, added):
    before = Visibility(base, base + 10, tuple(sorted(base + one for one in running)))

    after = before.including([(base + one) % (1 << 32) for one in added])

    assert Visibility.parse(str(after)) == after
    assert all(after.xmin <= xid < after.xmax for xid in after.running)
    for xid in range(base - 2, base + 22):
        assert shows(after, xid) == (shows(before, xid) or xid - base in added)


def test_excluded_transactions_are_hidden_and_no_others():
    before = Visibility(10, 20, (10, 15))

    after = before.excluding([7, 12])

    assert Visibility.parse(str(after)) == after
    assert {xid for xid in range(20) if not shows(after, xid)} == {7, 10, 12, 15}


def test_event_numbers_are_consecutive_until_the_timeline_changes():
    assert POLL.next_number(1) == 103
    assert replace(POLL, events=0).next_number(1) == 101
    assert 10**12 < POLL.next_number(2) < POLL.next_number(3)


def test_open_transaction_holds_back_the_xid_horizon_until_the_next_poll():
    assert (POLL.sample.xmin, POLL.sample.lsn) == (7, 103)
    assert not POLL.is_settled
    assert replace(POLL, events=0).is_settled


def test_poll_recognises_its_table_by_name_or_oid():
    assert POLL.covers("public.renamed", 1)
    assert POLL.covers("public.outbox", 2)
    assert not POLL.covers("public.other", 2)


def test_polling_position_is_stored_in_format_version_2():
    position = stored_position(103, poll=POLL.id)

    assert json.loads(position.document())["version"] == 2
    assert parse(position.document()) == position
    assert "poll" not in json.loads(stored_position().document())


def rows_of(sizes, done=0, limit=None):
    insert = insert_prefix(1) + struct.pack("!IIi", 1, 25, -1)  # one NULL
    copied = [
        memoryview(ROW_HEAD.pack(sum(sizes), end, size, 50 + end) + insert)
        for size, end in zip(sizes, accumulate(sizes), strict=True)
        if end > done
        for _ in range(size)
    ]
    rows = Rows.empty()
    for row in [*copied[:limit], memoryview(b"\xff\xff")]:
        rows.add(row)
    return rows


def test_frames_decode_as_numbered_transactions():
    decode = pgoutput.Decoder().decode
    relation = decode(relation_message(1, TableName("s", "t"), [("é", 25)]))

    changes = [decode(frame) for frame in Framer(POLL, 0).frames(rows_of([2, 1]))]

    assert relation.columns[0].name == "é"
    assert [one for one in changes if isinstance(one, Begin | Commit)] == [
        Begin(52, 100, POLL.at_us),
        Commit(100, 102),
        Begin(53, 102, POLL.at_us),
        Commit(102, 103),
    ]
    assert len(changes) == 7


def test_pages_of_whole_transactions_continue_the_numbering():
    framer, frames = Framer(POLL, 0), []
    for span in Span(0, 2), Span(2, 1):
        framer.restart(span)
        frames += framer.frames(rows_of([span.events]))
        assert framer.done == span.end

    assert frames[-1] == Framer(POLL, 0).frames(rows_of([2, 1]))[-1]


@seed(2)
@given(st.lists(st.integers(1, 4), min_size=1, max_size=6), st.integers(0, 24))
def test_abandoned_query_resumes_at_the_next_row(sizes, read):
    poll = replace(POLL, events=sum(sizes))
    framer = Framer(poll, 0)

    frames = framer.frames(rows_of(sizes, limit=read))
    framer.restart(Span(0, poll.events))
    frames += framer.frames(rows_of(sizes, framer.done))

    assert frames == Framer(poll, 0).frames(rows_of(sizes))


def test_pages_and_slices_yield_the_frames_of_the_whole_poll():
    poll = replace(POLL, events=8)
    framer, frames = Framer(poll, 0), []
    pages = {
        Span(0, 3): [2, 1],
        Span(3, 2, after=3): [2],
        Span(5, 2, before=2, after=1): [2],
        Span(7, 1, before=4): [1],
    }

    for span, sizes in pages.items():
        framer.restart(span)
        frames += framer.frames(rows_of(sizes))

    # A Begin message ends with the transaction's id, which rows_of() invents.
    whole = Framer(poll, 0).frames(rows_of([2, 1, 5]))
    assert [frame[:17] for frame in frames] == [frame[:17] for frame in whole]


@pytest.mark.parametrize("found", [POLL.events - 1, POLL.events + 1])
def test_changed_row_count_stops_the_poll_before_its_first_row(found):
    with pytest.raises(PollMismatch, match=f"now has {found}"):
        Framer(POLL, 0).frames(rows_of([found]))


def test_row_beyond_the_end_of_its_transaction_stops_the_poll():
    framer = Framer(POLL, 0)
    framer.frames(rows_of([3]))

    with pytest.raises(PollMismatch):
        framer.frames(rows_of([3], limit=1))


def test_cutoff_of_a_source_switch_gives_each_transaction_to_exactly_one_source():
    cut = Overlap("10:13:10,11", Lsn(500))
    cutoff = CutoffFilter(
        stored_position(100), cut, start=Lsn(100), has_new_tables=False
    )

    streamed = []
    for xid, lsn in [(12, 200), (10, 300), (14, 400), (11, 500), (13, 600)]:
        cutoff.begin(Begin(xid, Lsn(lsn), 0))
        if not cutoff.is_already_published():
            streamed.append(xid)

    assert streamed == [12, 10, 14]
    assert str(cutoff.published) == "11:15:11,13"
    assert cutoff.last_commit == 400
    assert cutoff.is_reached
    assert not cutoff.is_open
