"""The read-back skips records only where a transaction id proves them too early."""

import pytest

from cdc.outbox import Event
from cdc.position import TransactionSample
from cdc.recovery.bloom_filter import BloomFilter
from cdc.recovery.disk_set import DiskSet
from cdc.recovery.read_back import Boundary, ReadBack, boundary_of, read_back
from cdc.sinks import Record, RecordReader, Retained
from cdc.table.snapshot.survey import Survey
from tests.unit.cdc.position.positions import position
from tests.unit.cdc.recovery.test_published_ids import omits, published_ids

BOUNDARY = Boundary(at_ms=1000, xmin=1000, epoch=0)


class Log(RecordReader):
    """One partition. Record n is from transaction n, at n ms unless clocks differ."""

    def __init__(self, *, skew_ms=0, epoch=0, is_replayed=False, is_compacted=False):
        self.is_compacted = is_compacted
        self.held = []
        for n in range(2000):
            streamed = [
                ("cdc.position", b"%04X-%016X-00000000" % (epoch, n)),
                ("cdc.xid", b"%d" % n),
            ]
            headers = [("cdc.replay", b"run")] if is_replayed else streamed
            self.held.append(Record(str(n), b"k", b"v", headers, n + skew_ms, 0, n))

    async def records(self, _topic, *, since_ms=0):
        yield [one for one in self.held if one.timestamp_ms >= since_ms]

    async def retained(self, _topic):
        return Retained(is_compacted=self.is_compacted)


class SeekableLog(Log):
    async def offsets(self, _topic, _partition, since_ms):
        start = sum(one.timestamp_ms < since_ms for one in self.held)
        return range(start, len(self.held))

    async def records_from(self, _topic, _partition, offset):
        yield self.held[offset:]


@pytest.mark.parametrize(
    ("log", "first"),
    [
        pytest.param(SeekableLog(), 900, id="proven"),
        pytest.param(SeekableLog(skew_ms=-50), 950, id="clock slightly behind"),
        pytest.param(SeekableLog(skew_ms=-500), 510, id="clock far behind"),
        pytest.param(SeekableLog(epoch=1), 10, id="another history"),
        pytest.param(SeekableLog(is_replayed=True), 10, id="no transaction ids"),
        pytest.param(Log(), 10, id="cannot seek"),
    ],
)
async def test_read_back_omits_its_safety_margin_only_if_provably_unnecessary(
    log, first
):
    chunks = read_back(log, "t", 10, BOUNDARY)

    offsets = [record.offset async for chunk in chunks for record in chunk]

    assert offsets == list(range(first, 2000))


@pytest.mark.parametrize(("is_compacted", "records"), [(False, 1100), (True, 2000)])
async def test_compacted_topic_is_always_read_back_with_the_safety_margin(
    is_compacted, records
):
    counts, event = [], Event("1500", "t", b"k", b"v", [], 0, None, 1)
    with DiskSet() as known:
        published = published_ids(
            SeekableLog(is_compacted=is_compacted),
            known,
            reading=ReadBack(0, BOUNDARY, counts.append),
        )
        assert published.may_have(event)
        assert await omits(published, event, 1500)

    assert sum(counts) == records
    assert published.may_have(event)
    assert published.may_have(event._replace(event_id="new")) is is_compacted


@pytest.mark.parametrize(
    ("first_xid", "oldest_ms", "expected"),
    [
        pytest.param(25, 95_000, Boundary(90_000, 18, 0), id="after the last sample"),
        pytest.param(20, 89_000, Boundary(89_000, 18, 0), id="stamped just before it"),
        pytest.param(19, 55_000, Boundary(50_000, 8, 0), id="running at that sample"),
        pytest.param(9, 95_000, None, id="updated old row"),
        pytest.param(0, 95_000, None, id="no txid"),
        pytest.param(25, 1_000, None, id="copied old row"),
    ],
)
def test_read_back_starts_before_every_selected_row(first_xid, oldest_ms, expected):
    samples = TransactionSample(8, 10, 1, 50_000), TransactionSample(18, 20, 2, 90_000)
    survey = Survey(1, oldest_ms, "", [], first_xid)

    assert boundary_of(position(8, samples=samples), survey) == expected


def test_bloom_filter_has_no_false_negatives_and_few_false_positives():
    members = BloomFilter()
    members.add(map(str, range(100_000)))

    assert all(str(number) in members for number in range(100_000))
    assert sum(str(-number) in members for number in range(1, 100_000)) < 200
