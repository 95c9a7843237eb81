"""Which rows a sink holds already, and the set that remembers them on disk."""

import resource
import uuid

import psutil
import pytest

from cdc.errors import RequirementMissing, SinkDenied, SinkUnavailable
from cdc.outbox import Event
from cdc.outbox.event_position import EventPosition
from cdc.parking.entry import Entry, Outcome
from cdc.parking.undecided import ORDER_AND_POLICY_UNKNOWN, OUTDATED_IF_COMPACTED
from cdc.position import Gap, PastResnapshot
from cdc.position.gaps import NO_END
from cdc.recovery.candidate import Candidate
from cdc.recovery.compaction.copied_txid import Copies
from cdc.recovery.compaction.newer_values import Decision, NewerValues
from cdc.recovery.compaction.transactions import Transactions
from cdc.recovery.disk_set import DiskSet
from cdc.recovery.published_ids import PublishedIds
from cdc.recovery.read_back import ReadBack
from cdc.sinks import Record, RecordReader, Retained
from cdc.table.snapshot.reader import Piece
from tests.unit.cdc.position.positions import position

RANDOM, DERIVED = (
    "1b4e28ba-2fa1-4d3b-a3f5-ef19b5a7633b",
    str(uuid.uuid5(uuid.NAMESPACE_OID, "1")),
)
STREAMED = [("cdc.position", b"0000-0000000000000008-00000000"), ("cdc.xid", b"7")]


class Topic(RecordReader):
    """The records of topic ``t``."""

    def __init__(self, *ids, headers=STREAMED, is_compacted=False):
        self.held = [Record(one, b"k", b"v", headers, 0, 0, 0) for one in ids]
        self.is_compacted = is_compacted
        self.reads = []
        self.failure = None

    async def records(self, topic, *, since_ms=0, partition=None):
        self.reads.append((topic, since_ms, partition))
        if self.failure:
            raise self.failure
        yield self.held if topic == "t" else []

    async def retained(self, topic):
        return Retained(is_compacted=self.is_compacted, exists=topic == "t")


class OnlyIds:
    """A custom sink's reader."""

    ids = Topic(RANDOM, DERIVED, "1").ids


@pytest.fixture
def known():
    with DiskSet() as scratch:
        yield scratch


def published_ids(reader, known, *, gaps=(), reread=None, **options):
    transactions = Transactions(known, position(8), gaps=gaps)
    newer = NewerValues(known, transactions, Copies(known, gaps), reread=reread)
    return PublishedIds(reader, known, newer, **options)


async def omits(published, row, xid):
    decision = await published.judge(Candidate("outbox", row, xid))
    assert decision in (Decision.OMIT, Decision.OMIT_UNSEEN, Decision.SEND)
    return decision is not Decision.SEND


def event(event_id, topic="t", key=b"k", value=b"v"):
    return Event(event_id, topic, key, value, [], 0, None, 1)


@pytest.mark.parametrize(
    ("row", "xid", "epoch", "is_there"),
    [
        (event(RANDOM, key=b"x", value=b"x"), 8, 1, True),
        (event(RANDOM, topic="T"), 7, 0, False),
        (event(DERIVED, value=b"x"), 8, 0, True),
        (event(DERIVED, key=b"x"), 7, 0, False),
        (event(DERIVED), 8, 1, True),
        (event(DERIVED, value=b"x"), 7, 1, False),
        (event("1"), 7 + (1 << 32), 0, True),
        (event("01"), 7, 0, False),
        (event("1"), 8, 0, False),
        (event("1"), 7, 1, False),
        (event("1", value=b"x"), 7, 0, False),
    ],
)
async def test_ids_that_may_be_reused_need_more_than_the_id_to_count_as_published(
    known, row, xid, epoch, is_there
):
    published = published_ids(Topic(RANDOM, DERIVED, "1"), known, epochs=[epoch])
    assert await omits(published, row, xid) is is_there


async def test_numeric_id_matches_across_a_source_switch(known):
    published = published_ids(Topic("1"), known, epochs=(0, 1))
    assert await omits(published, event("1"), 7)


async def test_record_of_an_interrupted_resnapshot_counts_for_only_one_row_with_its_id(
    known,
):
    topic = Topic("1", headers=[("cdc.replay", b"run")])
    published = published_ids(topic, known, reading=ReadBack(17), run_id="run")

    assert [await omits(published, event("1"), 7) for _ in range(2)] == [True, False]
    assert topic.reads == [("t", 17, None)]


@pytest.mark.parametrize(("epoch", "found"), [(0, [RANDOM, DERIVED]), (1, [RANDOM])])
async def test_numeric_id_alone_never_counts_as_published(known, epoch, found):
    published = published_ids(OnlyIds(), known, epochs=[epoch])
    assert [
        one for one in (RANDOM, DERIVED, "1") if await omits(published, event(one), 7)
    ] == found


async def test_unreadable_topic_is_an_error_unless_ids_are_numeric_and_reads_denied(
    known,
):
    topic = Topic(RANDOM)
    published = published_ids(topic, known)
    for topic.failure in (SinkUnavailable(), SinkDenied()):
        with pytest.raises(type(topic.failure)):
            await omits(published, event(RANDOM), 7)
    assert not await omits(published, event("1", "u"), 7)

    topic.failure = None
    assert await omits(published, event(RANDOM), 7)


@pytest.mark.parametrize(("is_ordered", "sent"), [(True, "4"), (False, "1234")])
async def test_newest_value_wins_in_a_compacted_topic(known, is_ordered, sent):
    piece = Piece(map(event, "1234"))
    piece.xids = [7] * 4

    async def reread():
        yield piece

    topic = Topic("3", is_compacted=True)
    published = published_ids(topic, known, reread=reread if is_ordered else None)

    assert [one.event_id for one in piece if not await omits(published, one, 7)] == [
        *sent
    ]


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize(("end", "is_newer"), [(7, True), (8, False), (NO_END, False)])
async def test_newer_record_in_a_compacted_topic_supersedes_missed_rows_of_its_key(
    known, is_compacted, end, is_newer
):
    published = published_ids(
        Topic("9", is_compacted=is_compacted), known, gaps=[Gap(0, end), Gap(20, 30)]
    )

    assert await omits(published, event("1"), 5) is (is_newer and is_compacted)
    assert not await omits(published, event("2", key=b"other"), 5)


async def test_row_that_a_compacted_topic_lacks_is_not_taken_for_present(known):
    published = published_ids(Topic(RANDOM, is_compacted=True), known, gaps=[Gap(0, 7)])

    assert [
        await published.judge(Candidate("outbox", event(one), 5))
        for one in ("1", RANDOM)
    ] == [Decision.OMIT_UNSEEN, Decision.OMIT]


async def test_unknown_policy_withholds_only_a_missing_row_behind_a_newer_record(known):
    topic = Topic(RANDOM, is_compacted=None)
    topic.held.append(topic.held[0]._replace(event_id="8", key=None))
    published = published_ids(topic, known, gaps=[Gap(0, 7)])
    rows = event(RANDOM), event("1"), event("2", key=b"other"), event("3", key=None)

    decisions = [await published.judge(Candidate("outbox", row, 5)) for row in rows]

    assert decisions == [
        Decision.OMIT,
        Decision.OMIT_IF_COMPACTED,
        Decision.SEND,
        Decision.SEND,
    ]
    assert published.may_have(event("1"))


@pytest.mark.parametrize(
    ("reason", "is_compacted", "decision"),
    [
        (OUTDATED_IF_COMPACTED, None, Decision.OMIT_IF_COMPACTED),
        (OUTDATED_IF_COMPACTED, True, Decision.OMIT_UNSEEN),
        (OUTDATED_IF_COMPACTED, False, Decision.SEND),
        (ORDER_AND_POLICY_UNKNOWN, None, Decision.UNDECIDED_IF_COMPACTED),
        (ORDER_AND_POLICY_UNKNOWN, True, Decision.UNDECIDED),
        (ORDER_AND_POLICY_UNKNOWN, False, Decision.SEND),
    ],
)
async def test_policy_decides_a_row_that_an_earlier_recovery_has_withheld(
    known, reason, is_compacted, decision
):
    published = published_ids(Topic("9", is_compacted=is_compacted), known)
    later = str(EventPosition(0, 99, 0))
    entry = Entry(Outcome.SKIPPED, later, "1", "t", b"k", reason, 0, 5)

    assert await published.judge(Candidate("outbox", event("1"), 5, entry)) is decision


@pytest.mark.parametrize(("epoch", "is_newer"), [(0, True), (1, True), (2, False)])
@pytest.mark.parametrize("headers", [STREAMED, [("cdc.replay", b"run")]])
def test_xids_are_compared_across_epochs_only_after_a_source_switch(
    known, headers, epoch, is_newer
):
    past = (PastResnapshot("run", 0, 7),)
    stored = position(8, epoch=epoch, switch_epochs=(0, 1), resnapshots=past)
    newer = Transactions(known, stored, gaps=[Gap(0, 7), Gap(7, 9)])
    newer.note("t", *Topic("9", headers=headers).held)

    assert [newer.has_later_record(event("1"), xid) for xid in (6, 7)] == [
        is_newer,
        False,
    ]


@pytest.mark.parametrize(("lsn", "omitted"), [(8, [15]), (9, [])])
def test_record_beyond_the_position_supersedes_only_rows_that_the_stream_passed(
    known, lsn, omitted
):
    pending_from = str(EventPosition(0, lsn, 0))
    gaps = [Gap(0, 9), Gap(10, NO_END)]
    newer = Transactions(known, position(lsn), gaps=gaps, pending_from=pending_from)
    newer.note("t", *Topic("9").held)

    assert [
        xid for xid in (5, 15) if newer.has_later_record(event("1"), xid)
    ] == omitted


def test_resnapshot_omits_only_old_rows_that_are_published_or_superseded(known):
    newer = Transactions(known, position(8), gaps=[Gap(2, 4), Gap(8, 9)], horizon=12)
    newer.note("t", *Topic("9").held)

    omitted = [
        xid for xid in (3, 5, 8, 11, 12) if newer.has_later_record(event("1"), xid)
    ]
    assert omitted == [3, 5]
    assert not newer.has_later_record(event("1", key=b"other"), 5)


def resident_bytes():
    return psutil.Process().memory_info().rss


def test_sixty_megabytes_of_ids_need_less_than_32_mb_of_memory(known):
    before = resident_bytes()
    for piece in range(60):
        known.add((piece, f"{number:>1000}") for number in range(1000))

    assert known.count((0, f"{0:>1000}")) == 1
    assert resident_bytes() - before < 32 << 20


def test_full_disk_error_names_the_setting_for_temporary_files(monkeypatch):
    monkeypatch.setattr("cdc.recovery.disk_set._CACHE_KIB", 64)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 18, hard))
    try:
        with pytest.raises(RequirementMissing) as raised, DiskSet() as known:
            known.add((number,) for number in range(100_000))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert "SQLITE_TMPDIR" in raised.value.hint
