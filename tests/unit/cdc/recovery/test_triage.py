"""Recovery keeps the parked events of a key in the order of their rows."""

import pytest

from cdc.errors import SinkUncertain
from cdc.outbox import Event
from cdc.outbox.event_position import EventPosition
from cdc.parking.log import reject
from cdc.parking.order import Keys, ParkedHead
from cdc.parking.outcomes import Outcomes
from cdc.parking.policy import ParkingSettings
from cdc.parking.store import ParkingStore
from cdc.position import Covered
from cdc.recovery.triage import Exclusions, StreamState, Triage
from cdc.recovery.unread_parked import UnreadEvents
from cdc.testing import MemorySink
from tests.unit.cdc.recovery.test_delivery import piece_of
from tests.unit.cdc.relay.parts import MAPPING, stored_position
from walferry_base.lsn import Lsn

SETTINGS = ParkingSettings("shop", MAPPING, "park")
STORED = stored_position(100, horizon=5, covered=(Covered(1, 0, ()),))
RESTORED = stored_position(50, epoch=1, covered=STORED.coverage.covered)


def row(name):
    return Event(name, "t", b"k", b"v", [("cdc.replay", b"run")], 5, b"k", 1)


async def park_from_stream(sink, name, lsn):
    position = str(EventPosition(0, lsn, 0)).encode()
    headers = [("cdc.position", position), ("cdc.xid", b"7")]
    event = row(name)._replace(headers=headers)
    async with ParkingStore(sink, "shop") as store:
        await store.keep([reject(event, "too large")])


async def recover(sink, names, *, stream_at, rejected="", stored=STORED, unread=""):
    """Recover rows one chunk at a time; return the parked ids in retry order."""
    async with ParkingStore(sink, "shop") as store:
        stream = StreamState(stored, Lsn(stream_at))
        positions = [at for at, name in store.log.ids.items() if name in unread]
        triage = Triage(
            store,
            SETTINGS,
            Outcomes(stored, store.log),
            stream,
            exclusions=Exclusions(unread=positions),
        )
        for name in names:
            event = row(name)
            rows, _ = await triage.select(
                piece_of([reject(event, "bad") if name in rejected else event])
            )
            await triage.record(rows)
        return [entry.event_id for entry in Outcomes(stored, store.log).entries]


@pytest.mark.parametrize("stream_at", [100, 200])
@pytest.mark.parametrize("parked_at", [96, 100, 120])
async def test_recovered_row_is_parked_after_an_earlier_parked_event_of_its_key(
    parked_at, stream_at
):
    sink = MemorySink()
    await park_from_stream(sink, "a", parked_at)

    assert await recover(sink, "ab", stream_at=stream_at) == ["a", "b"]


async def test_repeated_resnapshot_parks_a_row_before_later_parked_events_of_its_key():
    sink = MemorySink()
    await park_from_stream(sink, "b", 120)
    await recover(sink, "a", stream_at=200, rejected="a")

    assert await recover(sink, "abc", stream_at=300, rejected="a") == ["a", "b", "c"]


async def test_crash_while_an_event_is_moved_does_not_park_it_twice():
    sink = MemorySink()
    await park_from_stream(sink, "b", 120)
    writes = iter(range(2))

    def fail_at_third_write():
        if next(writes, None) is None:
            raise SinkUncertain("gone")

    sink.parking.before_send = fail_at_third_write
    with pytest.raises(SinkUncertain):
        await recover(sink, "abc", stream_at=200, rejected="a")

    assert await recover(sink, "abc", stream_at=300, rejected="a") == ["a", "b", "c"]


@pytest.mark.parametrize("first_attempt", ["", "a", "ab", "abcd"])
async def test_recovered_row_is_parked_before_later_events_parked_before_a_restore(
    first_attempt,
):
    sink = MemorySink()
    await park_from_stream(sink, "b", 120)
    await park_from_stream(sink, "c", 128)
    await recover(sink, first_attempt, stream_at=60, rejected="a", stored=RESTORED)

    parked = await recover(sink, "abcd", stream_at=70, rejected="a", stored=RESTORED)

    assert parked == ["a", "b", "c", "d"]


async def test_parked_events_keep_their_order_if_the_backup_lacks_the_later_ones_row():
    sink = MemorySink()
    await park_from_stream(sink, "a", 120)
    await park_from_stream(sink, "b", 128)

    assert await recover(sink, "a", stream_at=60, stored=RESTORED) == ["a", "b"]


@pytest.mark.parametrize(
    ("stored", "stream_at"), [(STORED, 200), (RESTORED, 60)], ids=["deleted", "lost"]
)
@pytest.mark.parametrize("unread", ["c", "d", "e", "cd", "ce", "cde"])
@pytest.mark.parametrize("rows_before_crash", range(4))
async def test_parked_event_whose_row_recovery_does_not_read_keeps_its_place_in_order(
    stored, stream_at, unread, rows_before_crash
):
    sink, rows = MemorySink(), [name for name in "abcdef" if name not in unread]
    for name, lsn in zip("bcde", range(120, 152, 8), strict=True):
        await park_from_stream(sink, name, lsn)
    options = {"rejected": "a", "stored": stored, "unread": unread}
    await recover(sink, rows[:rows_before_crash], stream_at=stream_at, **options)

    parked = await recover(sink, rows, stream_at=stream_at + 8, **options)

    assert parked == [*"abcdef"]


def test_parked_event_without_a_row_is_moved_only_with_events_of_its_topic():
    ours, other = (ParkedHead(topic, b"k", is_behind=False) for topic in "tu")
    unread = UnreadEvents({"1": ours, "2": other, "3": ours}, unread=["2", "3"])
    moving = Keys()
    moving.add(ours)

    assert list(unread.after("1", moving)) == ["3"]


async def test_interrupted_replay_keeps_the_order_of_an_earlier_epoch():
    """A replay leaves the position as it is, and nothing forces it to be repeated."""
    sink = MemorySink()
    await park_from_stream(sink, "b", 120)
    await park_from_stream(sink, "c", 128)

    parked = await recover(sink, "ab", stream_at=50, rejected="a", stored=RESTORED)

    assert parked.index("b") < parked.index("c")
