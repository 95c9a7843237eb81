"""Messages become batches of events, without those that were already published."""

import asyncio
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.errors import DecodeError
from cdc.outbox import DEFAULT_TOPIC, LAST, Columns, EventBatch, EventMapping, Template
from cdc.position import LastTransaction, MismatchCause, ResumeFilter, SourceMismatch
from cdc.relay.assembler import Assembler
from cdc.sources.slot.streaming.relations import RelationCache
from cdc.wal import pgoutput
from cdc.wal.changes import SkipKind
from tests.unit.cdc.relay.parts import (
    COMMIT_SIZE,
    event,
    facts,
    insert,
    keepalive,
    relation,
    stored_position,
    transaction,
)
from tests.unit.cdc.wal import messages
from walferry_base.lsn import ZERO, Lsn
lazy from cdc.wal.frames import Frame

MANY = 5000
READ_AT_US = 1_800_000_000_123_456
PG_EPOCH_US = 946_684_800_000_000
"""pgoutput counts time from 2000, which is when the test transactions commit."""
REMEMBERED = 4096
NOISE_OID = 99


class Played:
    """An assembler, and the number of publication checks that it has triggered."""

    def __init__(
        self, resume_filter: ResumeFilter | None = None, **options: Any
    ) -> None:
        self.looks = 0
        mapping = EventMapping(columns=Columns(), topic=Template.parse(DEFAULT_TOPIC))
        # pgoutput identifies tables by oid, so the catalog is never queried.
        self.relations = RelationCache(
            mapping, facts(), cast("Any", None), self._covered
        )
        self.subject = Assembler(
            pgoutput.Decoder(), self.relations, resume_filter, **options
        )

    async def _covered(self, _table: object) -> None:
        self.looks += 1

    async def play(self, *messages: Frame) -> None:
        """Feed the frames of one read."""
        self.relations.expire_lookups()
        for message in messages:
            frames = iter((message,))
            while unknown := self.subject.take(frames, now_us=READ_AT_US):
                await self.relations.find(unknown)

    def skipped(self, kind: SkipKind) -> int:
        return self.subject.skipped[kind]

    def events(self) -> list[str]:
        return ids(self.subject.flush())


def ids(batch: EventBatch) -> list[str]:
    return [event.event_id for event in batch.events]


def filter_at(
    end_lsn: int, *, start: int, last_transaction: int, xid: int = 7
) -> ResumeFilter:
    """Return the resume filter for a position and its last transaction."""
    known = LastTransaction(
        Lsn(last_transaction + COMMIT_SIZE), xid, PG_EPOCH_US, "id-0"
    )
    return ResumeFilter(
        stored_position(end_lsn, last_transaction=known),
        start=Lsn(start),
        end_lsn=Lsn(end_lsn),
    )


async def test_duplicates_are_dropped_and_counted_until_the_stored_position() -> None:
    played = Played(filter_at(2500, start=500, last_transaction=2000))

    await played.play(*transaction(1000, relation(), event(1), event(2)))
    await played.play(*transaction(2000, event(3)))
    assert not played.subject.is_on_our_history
    assert played.events() == []
    assert played.skipped(SkipKind.REPEAT) == 3

    await played.play(*transaction(3000, event(4)), *transaction(4000, event(5)))

    assert played.subject.is_on_our_history
    assert played.events() == ["id-4", "id-5"]
    assert played.skipped(SkipKind.REPEAT) == 3


async def test_callback_runs_once_the_wal_history_is_verified():
    calls, resume_filter = [], filter_at(2500, start=500, last_transaction=2000)
    played = Played(resume_filter, on_verified=lambda: calls.append("waited"))

    await played.play(*transaction(2000, relation(), event(1)))
    assert calls == []
    await played.play(*transaction(3000, event(2)), *transaction(4000, event(3)))
    Played(on_verified=lambda: calls.append("at once"))

    assert calls == ["waited", "at once"]


async def test_history_is_verified_by_finding_the_last_published_transaction() -> None:
    played = Played(filter_at(1000 + COMMIT_SIZE, start=500, last_transaction=1000))

    await played.play(*transaction(1000, relation(), event(1)))

    assert played.subject.is_on_our_history


async def test_duplicate_transaction_does_not_advance_the_position() -> None:
    """Until the history is verified, apparent duplicates may be new events."""
    played = Played(filter_at(2500, start=500, last_transaction=2000))

    await played.play(*transaction(1000, relation(), event(1)))

    assert not played.subject.has_output
    batch = played.subject.flush()
    assert (batch.events, batch.position, batch.last_transaction) == ([], None, None)


async def test_diverged_history_fails_before_the_first_event() -> None:
    played = Played(filter_at(2500, start=500, last_transaction=2000, xid=7))
    await played.play(*transaction(1000, relation(), event(1), xid=6))
    await played.play(*transaction(2000, event(2), xid=8))

    with pytest.raises(SourceMismatch) as refused:
        await played.play(*transaction(3000, event(3), xid=9))

    assert refused.value.cause is MismatchCause.LAST_TRANSACTION
    assert played.events() == []
    assert not played.subject.is_on_our_history


async def test_unknown_event_before_the_stored_position_reveals_diverged_history() -> (
    None
):
    played = Played(filter_at(2500, start=500, last_transaction=1000))
    await played.play(*transaction(1000, relation(), event(1)))

    with pytest.raises(SourceMismatch, match="never seen"):
        await played.play(*transaction(2000, event(2)))

    assert played.events() == []


async def test_row_of_another_table_is_reported_with_its_transaction() -> None:
    seen = []
    played = Played(on_foreign_insert=lambda r, b: seen.append((r.name, b.commit_lsn)))

    noise = relation(NOISE_OID, "noise"), event(2, oid=NOISE_OID)
    await played.play(*transaction(2000, *noise))

    assert seen == [("noise", 2000)]


async def test_rows_of_other_tables_do_not_count_as_diverged_history() -> None:
    played = Played(filter_at(2500, start=500, last_transaction=1000))

    await played.play(*transaction(1000, relation(), event(1)))
    noise = relation(NOISE_OID, "noise"), event(2, oid=NOISE_OID)
    await played.play(*transaction(2000, *noise))
    await played.play(*transaction(3000, event(3)))

    assert played.events() == ["id-3"]
    assert played.skipped(SkipKind.FOREIGN_INSERT) == 1


async def test_keepalive_past_the_stored_position_ends_duplicate_filtering() -> None:
    played = Played(filter_at(2500, start=1500, last_transaction=1000))

    await played.play(keepalive(2499))
    assert not played.subject.is_on_our_history
    await played.play(keepalive(2500))
    assert played.subject.is_on_our_history
    await played.play(keepalive(2600))


async def test_keepalive_past_a_missing_last_transaction_reveals_diverged_history() -> (
    None
):
    played = Played(filter_at(2500, start=500, last_transaction=1000))

    await played.play(keepalive(1000))
    with pytest.raises(SourceMismatch):
        await played.play(keepalive(1000 + COMMIT_SIZE))


async def test_everything_is_new_without_a_stored_position() -> None:
    played = Played()

    await played.play(*transaction(1000, relation(), event(1)))
    await played.play(keepalive(2000))

    assert played.subject.is_on_our_history
    assert played.events() == ["id-1"]
    assert played.skipped(SkipKind.REPEAT) == 0


async def test_row_of_an_unknown_relation_waits_for_the_lookup() -> None:
    played = Played()
    begin, described, first, commit = transaction(1000, relation(), event(1))
    await played.play(begin, described)
    frames = iter((first, commit))

    unknown = played.subject.take(frames, now_us=0)

    assert unknown is not None
    assert (unknown.name, played.relations.mappers) == ("outbox", {})
    await played.relations.find(unknown)
    assert played.subject.take(frames, now_us=0) is None
    assert played.events() == ["id-1"]


async def test_publication_is_checked_after_each_relation_message() -> None:
    played = Played()

    await played.play(*transaction(1000, relation(), event(1), event(2)))
    assert played.looks == 1
    await played.play(*transaction(2000, event(3)))
    assert played.looks == 1
    await played.play(*transaction(3000, relation(), event(4), event(5)))
    assert played.looks == 2
    # A relation message without a row needs no check: no event follows a gap.
    await played.play(*transaction(4000, relation(), relation()))
    assert played.looks == 2


async def test_rows_keep_their_mapper_across_relation_messages() -> None:
    played = Played()
    tellings = [part for n in range(MANY) for part in (relation(), event(n))]

    await played.play(*transaction(1000, *tellings))

    assert len(played.relations.mappers) == 1
    assert played.events() == [f"id-{n}" for n in range(MANY)]


async def test_buffered_event_survives_rows_of_any_number_of_other_tables() -> None:
    played = Played()
    noise = [
        part
        for oid in range(100_000, 100_000 + MANY)
        for part in (relation(oid, f"noise_{oid}"), event(0, oid=oid))
    ]

    await played.play(*transaction(1000, relation(), event(1), *noise, event(2)))

    assert len(played.relations.mappers) <= REMEMBERED
    assert played.events() == ["id-1", "id-2"]
    assert played.skipped(SkipKind.FOREIGN_INSERT) == MANY


async def test_origin_commit_time_is_not_used_as_the_event_time() -> None:
    """It may stand still for hours, which would distort timestamps and latency."""
    played = Played()
    begin, *rest = transaction(1000, relation(), event(1), event(2))

    await played.play(begin, b"O\0\0\0\0\0\0\0\0name\0", *rest)

    batch = played.subject.flush()
    events = batch.events
    assert [event.timestamp_ms for event in events] == [1_800_000_000_123] * 2
    assert batch.committed_at_us == 1_800_000_000_123_456
    assert events[-1].headers[-2:] == [
        ("cdc.last", b"1"),
        ("cdc.committed", b"2000-01-01T00:00:00.000000Z"),
    ]
    assert played.skipped(SkipKind.ORIGIN) == 1
    # The history check uses the server's commit time, whatever its value.
    assert batch.last_transaction is not None
    assert batch.last_transaction.committed_at_us == PG_EPOCH_US


async def test_batch_commit_time_is_that_of_its_first_event() -> None:
    played = Played()
    await played.play(*transaction(1000, relation(), event(1)))
    assert played.subject.flush().committed_at_us == PG_EPOCH_US

    begin = messages.begin(commit_lsn=2000, committed_at=77, xid=8)
    await played.play(begin, *transaction(2000, event(2), event(3))[1:])

    assert played.subject.flush().committed_at_us == PG_EPOCH_US + 77


async def test_changes_other_than_inserts_are_counted() -> None:
    played = Played()
    await played.play(*transaction(1000, relation(), event(1)))

    await played.play(b"T\0\0\0\1\0" + (4711).to_bytes(4, "big"))

    assert played.skipped(SkipKind.TRUNCATE) == 1
    assert played.events() == ["id-1"]


@pytest.mark.parametrize("values", [("1",), ("1",) * 9])
async def test_row_that_does_not_match_its_layout_is_rejected(
    values: tuple[str, ...],
) -> None:
    played = Played()
    begin, *_rest = transaction(1000)
    await played.play(begin, relation())

    with pytest.raises(DecodeError):
        await played.play(insert(*values))


async def test_reading_continues_after_a_row_that_is_larger_than_a_whole_batch() -> (
    None
):
    """The row is held back until another row or the commit follows."""
    played = Played(batch_bytes=1)
    begin, *rest = transaction(2000, relation(), event(1), event(2), event(3))
    await played.play(begin, rest.pop(0), rest.pop(0))
    assert played.subject.is_full
    assert not played.subject.has_output

    frames = iter(rest)
    assert played.subject.take(frames, now_us=0) is None
    assert (played.subject.is_full, played.subject.has_output) == (True, True)
    assert played.events() == ["id-1"]
    assert played.subject.take(frames, now_us=0) is None
    assert played.events() == ["id-2"]
    assert played.subject.take(frames, now_us=0) is None
    assert not played.subject.is_full
    assert played.events() == ["id-3"]


# The size of each transaction, and whether to flush after each of its events.
CUTS = st.lists(st.lists(st.booleans(), min_size=1, max_size=6), max_size=12)


@given(CUTS)
def test_events_are_batched_once_in_order_with_cdc_last_on_each_final_one(
    transactions: list[list[bool]],
) -> None:
    """All but the newest event are released, however large the transaction."""

    async def flushed() -> list[EventBatch]:
        played, batches = Played(), []
        await played.play(*transaction(50, relation()))
        for number, cuts in enumerate(transactions, 1):
            begin, commit = transaction(100 * number, xid=number)
            await played.play(begin)
            for index, cut in enumerate(cuts):
                await played.play(event(100 * number + index))
                if cut:
                    batches.append(played.subject.flush())
                    sent = sum(len(batch.events) for batch in batches)
                    before = sum(map(len, transactions[: number - 1]))
                    assert sent == before + index
            await played.play(commit)
        return [*batches, played.subject.flush()]

    batches = asyncio.run(flushed())

    events = [event for batch in batches for event in batch.events]
    assert [(one.event_id, LAST in one.headers) for one in events] == [
        (f"id-{100 * number + index}", index == len(cuts) - 1)
        for number, cuts in enumerate(transactions, 1)
        for index in range(len(cuts))
    ]
    for batch in batches:
        assert batch.size_bytes == sum(one.size_bytes for one in batch.events)
        ended = [one for one in batch.events if LAST in one.headers]
        assert batch.transactions == len(ended)
        assert (batch.last_transaction is None) == (not ended)
        if batch.last_transaction is not None:
            xid = int(ended[-1].event_id[3:]) // 100
            end_lsn = Lsn(100 * xid + COMMIT_SIZE)
            assert batch.last_transaction == LastTransaction(
                end_lsn, xid, PG_EPOCH_US, ended[-1].event_id
            )
            assert batch.end_lsn == batch.position == end_lsn


async def test_open_transaction_can_be_dropped() -> None:
    played = Played()
    await played.play(*transaction(1000, relation(), event(1)))
    await played.play(*transaction(2000, event(2), event(3))[:-1])

    played.subject.drop_open()

    batch = played.subject.flush()
    assert ids(batch) == ["id-1"]
    assert batch.size_bytes == batch.events[0].size_bytes
    assert played.subject.transaction is not None


async def test_newest_position_is_returned_by_one_flush_only() -> None:
    played = Played()
    assert not played.subject.has_output
    assert played.subject.flush().position == ZERO

    await played.play(keepalive(500), *transaction(1000), keepalive(900))

    assert played.subject.has_output
    assert played.subject.flush().position == 1000 + COMMIT_SIZE
    assert not played.subject.has_output


async def test_keepalive_inside_a_transaction_is_ignored() -> None:
    played = Played()
    begin, commit = transaction(1000)

    await played.play(begin, keepalive(5000))
    assert not played.subject.has_output
    await played.play(commit)

    assert played.subject.flush().position == 1000 + COMMIT_SIZE


MESSAGES = st.sampled_from(["begin", "row", "row", "commit", "commit elsewhere"])


@given(st.lists(MESSAGES, max_size=30))
def test_any_message_order_is_accepted_or_rejected_cleanly(kinds: list[str]) -> None:
    """A rejected message leaves the state unchanged."""

    async def judged() -> list[str]:
        played, at, rows = Played(), 0, 0
        expected: list[str] = []
        await played.play(*transaction(50, relation(), event(0)))
        for number, kind in enumerate(kinds):
            begin, commit = transaction(at or 100 + 100 * number)
            _, elsewhere = transaction(at + 1)
            message = {"begin": begin, "row": event(number), "commit": commit}
            if (kind == "begin") == bool(at) or kind == "commit elsewhere":
                with pytest.raises(DecodeError):
                    await played.play(message.get(kind, elsewhere))
                continue
            await played.play(message[kind])
            if kind == "begin":
                at = 100 + 100 * number
            elif kind == "row":
                expected.append(f"id-{number}/{rows:08X}")
                rows += 1
            else:
                at = rows = 0
        told = [
            f"{one.event_id}/{(dict(one.headers)['cdc.position'] or b'')[-8:].decode()}"
            for one in played.subject.flush().events[1:]
        ]
        assert told == expected[: len(expected) - (rows > 0)]
        return told

    asyncio.run(judged())


@pytest.mark.parametrize(
    ("frames", "refused"),
    [
        ([*transaction(5)[:1], *transaction(6)], "begins inside"),
        ([relation(), event(1)], "outside of a transaction"),
        (transaction(5)[1:], "without a transaction"),
        ([transaction(5)[0], transaction(6)[1]], "was to commit at 0/5"),
        (
            [transaction(5)[0], messages.commit(commit_lsn=5, end_lsn=5)],
            "not after its commit",
        ),
    ],
)
async def test_messages_out_of_sequence_are_rejected(
    frames: list[Frame], refused: str
) -> None:
    with pytest.raises(DecodeError, match=refused):
        await Played().play(*frames)


async def test_origin_outside_a_transaction_is_ignored() -> None:
    played = Played()

    await played.play(b"O\0\0\0\0\0\0\0\0name\0", *transaction(1000)[:1])

    assert played.subject.transaction is not None
    assert played.subject.transaction.read_at_us == 0


@pytest.mark.parametrize(
    ("peculiar", "ignored"),
    [
        ({"reserved_header": 1}, {"reserved_header"}),
        ({"no_key": 2}, {"no_key"}),
    ],
)
async def test_row_anomalies_are_recorded(
    peculiar: dict[str, int], ignored: set[str]
) -> None:
    played = Played()
    await played.play(*transaction(1000, relation(), event(1)))
    (mapper,) = played.relations.mappers.values()
    assert mapper is not None
    mapper.anomalies.update(peculiar)

    played.subject.flush()

    assert played.subject.ignored == ignored
