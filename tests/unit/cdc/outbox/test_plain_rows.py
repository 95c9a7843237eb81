"""The compiled core handles ordinary pgoutput rows, and leaves the rest to Python."""

import os
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
from dataclasses import replace
lazy from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.outbox import IS_COMPILED, LAST, mark_last
from cdc.outbox import event_builder as row_module
from cdc.outbox.event import Event
from cdc.outbox.event_builder import MAX_COLUMNS
from cdc.outbox.topic import Template
from cdc.wal.changes import NEWEST_US, OLDEST_US, Begin
from cdc.wal.frames import POSTGRES_EPOCH_US, Frame, Keepalive
from tests.optional import require
from tests.unit.cdc.outbox.plain_parts import (
    BEGUN,
    NAMES,
    PLAIN,
    ROOM,
    ROW,
    binding_of,
    compiled,
    in_python,
    plain_of,
    row,
    take,
    whole,
)
from tests.unit.cdc.relay.parts import OUTBOX_OID
from tests.unit.cdc.wal import messages
from walferry_base.lsn import Lsn

LATE_LSN = 2**64 - 200


@pytest.mark.skipif(
    bool(os.environ.get("WALFERRY_PURE")), reason="WALFERRY_PURE is set"
)
def test_c_extension_is_built_if_a_c23_compiler_exists() -> None:
    compiler = os.environ.get("CC") or shutil.which("cc") or "gcc"
    headers = shlex.quote(sysconfig.get_path("include"))
    probe = subprocess.run(
        ["sh", "-c", f"{compiler} -std=c23 -fsyntax-only -I{headers} -x c -"],
        input=b"#include <Python.h>\nconstexpr int one = 1;",
        timeout=60,
        check=False,
    )
    require("the C extensions", probe.returncode == 0)

    assert IS_COMPILED, "make clean, then make setup: the last one had no compiler"


@compiled
def test_fast_path_maps_ordinary_transactions_without_the_python_decoder() -> None:
    """Otherwise, the equivalence tests would compare Python with itself."""
    frames = [row(), *whole(2000)[-1:], *whole(3000), *whole(LATE_LSN), whole(5000)[0]]
    frames[1] = messages.commit(commit_lsn=1000, end_lsn=1050)

    run = take(plain_of(), iter(frames), BEGUN, 2000, ROOM)

    assert [dict(event.headers)["cdc.position"] for event in run.events] == [
        b"0000-00000000000003E8-000007D0",
        b"0000-0000000000000BB8-00000000",
        b"0000-0000000000000BB8-00000001",
        b"0000-FFFFFFFFFFFFFF38-00000000",
        b"0000-FFFFFFFFFFFFFF38-00000001",
    ]
    assert [LAST in event.headers for event in run.events] == [1, 0, 1, 0, 1]
    assert [event.timestamp_ms for event in run.events] == [
        1000,
        *[946_684_799_999] * 4,
    ]
    assert {type(event) for event in run.events} == {Event}
    assert run.size_bytes == sum(event.size_bytes for event in run.events)
    assert run.committed_at_us == BEGUN.committed_at_us
    assert (run.ended, run.whole) == (3, 5)
    late = Begin(9, Lsn(LATE_LSN), 946_684_799_999_999)
    assert run.last == (late, Lsn(LATE_LSN + 50))
    assert run.transaction == late._replace(commit_lsn=Lsn(5000))
    assert (run.rows, run.frame) == (0, None)


@compiled
@pytest.mark.parametrize(
    "frame",
    [
        row() + b"\0",
        row()[:-1],
        row(*ROW[:-1]),
        row(None, *ROW[1:]),
        row("id-1", "unheard-of", *ROW[2:]),
        messages.insert(OUTBOX_OID + 1, ROW),
        # None of these fits an open transaction that has no event yet.
        messages.begin(commit_lsn=2000, committed_at=0, xid=8),
        messages.commit(commit_lsn=1000, end_lsn=1050),
        Keepalive(Lsn(5), 0, reply_requested=False),
        b"",
    ],
)
def test_unusual_frames_fall_back_to_python(frame: Frame) -> None:
    run = take(plain_of(), iter([frame]), BEGUN, 0, ROOM)

    assert (run.events, run.size_bytes, run.ended, run.last) == ([], 0, 0, None)
    assert (run.transaction, run.rows) == (BEGUN, 0)
    assert run.frame is frame


@compiled
@pytest.mark.parametrize(
    "frame",
    [
        messages.commit(commit_lsn=1001, end_lsn=1050),
        messages.commit(commit_lsn=1000, end_lsn=1000),
        messages.commit(commit_lsn=1000, end_lsn=1050)[:-1],
    ],
)
def test_mismatched_commit_falls_back_to_python(frame: bytes) -> None:
    run = take(plain_of(), iter([row(), frame]), BEGUN, 0, ROOM)

    assert (run.frame, run.transaction, run.rows, run.ended) == (frame, BEGUN, 1, 0)
    assert LAST not in run.events[0].headers


@compiled
@pytest.mark.parametrize(
    "frame",
    [
        row(),
        messages.commit(commit_lsn=1000, end_lsn=1050),
        messages.begin(commit_lsn=1, committed_at=2**63 - 1, xid=8),
        messages.begin(commit_lsn=1, committed_at=0, xid=8)[:-1],
    ],
)
def test_outside_a_transaction_the_fast_path_handles_no_frame_but_begin(
    frame: bytes,
) -> None:
    run = take(plain_of(), iter([frame]), None, 0, ROOM)

    assert (run.frame, run.transaction, run.events) == (frame, None, [])


@compiled
def test_non_utf8_id_is_decoded_as_in_python() -> None:
    binding = binding_of()
    frame = row().replace(b"id-1", b"id\xff\xc3")
    values = [b"id\xff\xc3", *(text.encode() for text in ROW[1:])]

    run = take(binding.plain, iter([frame]), BEGUN, 7, ROOM)

    assert run.events == [
        in_python(binding).event(values, binding.transaction_headers(BEGUN), 7)
    ]


@compiled
def test_fast_path_stops_at_the_row_that_fills_the_batch() -> None:
    frames = iter([row()] * 3)

    run = take(plain_of(), frames, BEGUN, 0, 1)

    assert (len(run.events), run.frame, len(list(frames))) == (1, None, 2)


@compiled
@pytest.mark.parametrize(
    ("columns", "is_plain"), [(MAX_COLUMNS, True), (MAX_COLUMNS + 1, False)]
)
def test_very_wide_table_is_mapped_in_python_instead_of_c(
    columns: int,
    is_plain: bool,  # noqa: FBT001 - a column of the table above
) -> None:
    names = [*NAMES, *(f"c{n}" for n in range(columns - len(NAMES)))]

    assert (binding_of(names).plain is not None) == is_plain


@compiled
def test_input_references_are_not_leaked() -> None:
    """One leaked reference per row would keep every row in memory."""
    plain = plain_of()
    frames = [row(), *whole(1000)[-1:], *whole(3000), row("x")]
    topic = take(plain, iter(frames), BEGUN, 0, ROOM).events[0].topic
    kept = [*frames, topic, LAST, Event]
    before = [sys.getrefcount(one) for one in kept]

    for _ in range(100):
        take(plain, iter(frames), BEGUN, 0, ROOM)

    assert [sys.getrefcount(one) for one in kept] == before


@compiled
def test_per_row_objects_are_freed() -> None:
    plain = plain_of()
    frames = [row(), *whole(1000)[-1:], *whole(3000), row("x")]
    take(plain, iter(frames), BEGUN, 0, ROOM)
    before = sys.getallocatedblocks()

    for _ in range(2000):
        take(plain, iter(frames), BEGUN, 0, ROOM)

    assert sys.getallocatedblocks() - before < 1000


@compiled
def test_null_partition_key_falls_back_to_the_key_on_the_fast_path() -> None:
    columns = replace(PLAIN.columns, partition_key=("tenant",))
    binding = binding_of([*NAMES[:5], "tenant"], replace(PLAIN, columns=columns))
    frames = [row(*ROW, tenant) for tenant in ("t-7", None, "")]

    run = take(binding.plain, iter(frames), BEGUN, 0, ROOM)

    assert [event.partition_key for event in run.events] == [b"t-7", b"key", b""]


@compiled
def test_multi_column_topic_is_cached_by_all_columns() -> None:
    """RabbitMQ's default template is one: ``{aggregatetype}.{type}``."""
    mapping = replace(PLAIN, topic=Template.parse("{aggregatetype}.{type}"))
    binding = binding_of(mapping=mapping)
    other, unknown = (row(*ROW[:3], name, "{}") for name in ("Paid", "New"))
    binding.event(
        [b"id-2", b"order", b"key", b"Paid", b"{}"],
        binding.transaction_headers(BEGUN),
        0,
    )
    frames = [row(), other, row(), row(), unknown]
    kept = [*frames, *binding._topic.topics.values()]
    before = [sys.getrefcount(one) for one in kept]

    for _ in range(3):
        run = take(binding.plain, iter(frames), BEGUN, 0, ROOM)
        assert run.frame is unknown
        topics = [event.topic for event in run.events]
        assert topics == ["order.Placed", "order.Paid", "order.Placed", "order.Placed"]
        del run, topics

    after = [sys.getrefcount(one) for one in kept]
    assert after == before


@compiled
@given(st.integers(OLDEST_US, NEWEST_US) | st.integers(-(10**10), 10**10))
def test_commit_time_format_matches_python(time_us: int) -> None:
    binding = binding_of()
    begin, *rest = whole(1000, at=time_us - POSTGRES_EPOCH_US)
    begun = Begin(9, Lsn(1000), time_us)

    run = take(binding.plain, iter([begin, *rest]), None, 0, ROOM)

    values = [text.encode() for text in ROW]
    first, last = (
        in_python(binding).event(values, binding.transaction_headers(begun), at)
        for at in (0, 1)
    )
    mark_last(last)
    assert run.events == [first, last]


@compiled
def test_transaction_with_a_replication_origin_is_timestamped_when_read() -> None:
    begun = BEGUN._replace(read_at_us=5_000_999)

    run = take(plain_of(), iter([row(), *whole(1000)[-1:]]), begun, 0, ROOM)

    (event,) = run.events
    assert (event.timestamp_ms, run.committed_at_us) == (5000, 5_000_999)
    assert event.headers[-1][1] == b"1970-01-01T00:00:01.000999Z"
    assert run.last == (begun, Lsn(1050))


def test_python_fallback_works_without_compiler(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "cdc.outbox._rows", None)

    assert runpy.run_path(row_module.__file__)["IS_COMPILED"] is False


@compiled
def test_frame_iterator_errors_propagate() -> None:
    def broken() -> Iterator[bytes]:
        yield row()
        raise LookupError

    with pytest.raises(LookupError):
        take(plain_of(), broken(), BEGUN, 0, ROOM)
