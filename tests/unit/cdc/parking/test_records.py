"""Skips and discards leave bounded records, and a damaged store is noticed."""

from dataclasses import replace

import orjson
import pytest

from cdc.errors import OperatorNeeded, SinkDenied, SinkUncertain
from cdc.outbox import Event
from cdc.parking.entry import Outcome, XidRange, including
from cdc.parking.load import load_outcomes
from cdc.parking.log import ParkedLog, document_of, event_in, reject
from cdc.parking.outcomes import HeldRows, NullIds, Outcomes
from cdc.parking.policy import BEHIND, Refusals
from cdc.parking.store import ParkingLost, ParkingStore
from cdc.position import Covered, Gap, Latest, TransactionSample, gaps_of
from cdc.position.gaps import NO_END
from cdc.testing import MemorySink
from tests.unit.cdc.parking.shop import NAME, Shop, at, no_id, parked_shop
from tests.unit.cdc.relay.parts import (
    MAPPING,
    event,
    insert,
    relation,
    stored_position,
    transaction,
)
from tests.waiting import eventually
from walferry_base.lsn import Lsn

pytestmark = pytest.mark.usefixtures("virtual_time")

UUID = "1b4e28ba-2fa1-4d3b-a3f5-ef19b5a7633b"


def plain(number, topic="t"):
    headers = [("cdc.position", at(number).encode()), ("cdc.xid", b"%d" % number)]
    return Event(str(number), topic, b"k", b"v", headers, 5, b"k", 1)


def rejected(number, *, is_skipped=False, **changes):
    refused = reject(plain(number)._replace(**changes), "no")
    refused.is_skipped = is_skipped
    return refused


async def test_each_row_is_classified_by_its_delivery_outcome():
    sink = MemorySink()
    async with ParkingStore(sink, NAME) as store:
        await store.keep(
            [rejected(1, event_id=UUID), rejected(2, is_skipped=True), rejected(3)]
        )
        await store.settle([store.log.entries[at(3)]], Outcome.DISCARDED)
        position = store.annotate(stored_position(horizon=6))
    outcomes = await load_outcomes(sink, NAME, position)

    rows = enumerate([UUID, *"23456"], start=1)
    found = [outcomes.of(one, b"k", xid=xid, is_in_gap=xid == 5) for xid, one in rows]
    assert found == [
        "parked",
        "skipped",
        "discarded",
        "published",
        "unknown",
        "pending",
    ]
    assert outcomes.entry_of("2", b"other") is None
    assert outcomes.held_rows() == HeldRows((UUID, "2"))
    assert Outcomes(None, store.log).of("4", b"k", xid=4, is_in_gap=False) == "unknown"


async def test_recovery_skips_a_row_with_a_numeric_id_only_if_that_row_is_parked():
    async with ParkingStore(MemorySink(), NAME) as store:
        await store.keep([rejected(1)])
    outcomes = Outcomes(stored_position(), store.log)

    rows = plain(1)._replace(value=b"other"), plain(1, "u"), plain(1), plain(1)
    assert [bool(outcomes.claim(row, "t", 1)) for row in rows] == [
        False,
        False,
        True,
        False,
    ]


async def test_parked_row_is_not_matched_by_id_after_the_wal_history_changes():
    shop = Shop()
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), insert("1", "a b", "k", "t", "{}")))
        await shop.has_parked(1)

    assert Outcomes(stored_position(), shop.log).claim(plain(1), "public.outbox", 1)
    assert not Outcomes(stored_position(epoch=1), shop.log).claim(
        plain(1), "public.outbox", 1
    )


async def test_parked_row_without_an_id_blocks_pruning_of_its_xid_until_discarded():
    shop, row = Shop(), insert(None, "order", "k", "t", "{}")
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), row, row))
        await shop.has_parked(2)
    first, second = shop.log.entries.values()

    async with ParkingStore(shop.sink, NAME) as store:
        for entry in (first, second):
            held = Outcomes(stored_position(), store.log).held_rows()
            assert held.null_ids == (NullIds(entry, 2, entry.xid),)
            await store.settle([entry], Outcome.DISCARDED)
    assert Outcomes(stored_position(), store.log).held_rows() == HeldRows()


async def test_parked_events_too_many_to_list_are_kept_from_pruning_by_transaction():
    async with ParkingStore(MemorySink(), NAME, detailed=1) as store:
        await store.keep([rejected(1), rejected(3), rejected(2)])
        assert Outcomes(stored_position(), store.log).held_rows() == HeldRows(("1",), 2)
        await store.release({at(2), at(3)})
        assert Outcomes(stored_position(), store.log).held_rows() == HeldRows(("1",))


def test_transaction_range_survives_wraparound_but_not_a_new_epoch():
    span = including(XidRange(at(1), 3, 3), rejected((1 << 32) - 2).entry())
    position = stored_position(horizon=(5 << 32) + 9)

    assert span.full(position) == ((5 << 32) - 2, (5 << 32) + 3)
    assert span.full(replace(position, epoch=1))[0] == 0


@pytest.mark.parametrize("order", [(0, 8, 9), (9, 0, 8), (8, 9, 0)])
def test_transaction_range_has_no_lower_bound_if_an_xid_is_unknown(order):
    span = None
    for xid in order:
        span = including(span, rejected(1).entry()._replace(xid=xid))

    assert span.full(stored_position(horizon=(5 << 32) + 9)) == (0, (5 << 32) + 9)


@pytest.mark.parametrize("obstacle", ["no store", "denied", "read-only", "full"])
async def test_skip_that_cannot_be_recorded_is_stored_as_an_undelivered_xid_range(
    obstacle, monkeypatch
):
    sink = MemorySink()
    if obstacle == "no store":
        sink.parking = None
    elif obstacle == "denied":
        sink.parking.failing = SinkDenied()
    elif obstacle == "full":
        monkeypatch.setattr("cdc.parking.store.MAX_SKIPPED", 0)
    async with ParkingStore(sink, NAME) as store:
        if obstacle == "read-only":
            sink.parking.failing = SinkDenied()
        await store.keep([rejected(7, is_skipped=True)])

    position = store.annotate(stored_position(covered=(Covered(1, 1, ()),)))
    assert gaps_of(position, 1) == (Gap(7, NO_END),)
    later = position.with_coverage(samples=(TransactionSample(8, 12, Lsn(9), 500),))
    ended = Gap(7, 12, Latest("", "1970-01-01 00:00:01+00"))
    assert gaps_of(store.annotate(later), 1) == (ended,)


async def test_oldest_discard_records_are_dropped_once_their_events_cannot_be_resent(
    monkeypatch,
):
    monkeypatch.setattr("cdc.parking.store.MAX_DISCARDED", 1)
    async with ParkingStore(MemorySink(), NAME) as store:
        await store.settle([rejected(n).entry() for n in (1, 2, 3)], Outcome.DISCARDED)
        await store.trim(at(2))
        assert [*store.log.settled] == [at(2), at(3)]
        await store.trim(at(9))
        assert [*store.log.settled] == [at(3)]

    outcomes = Outcomes(stored_position(horizon=9), store.log)
    found = [outcomes.of(str(n), b"k", xid=n, is_in_gap=False) for n in (1, 2, 3, 4)]
    assert found == ["unknown", "unknown", "discarded", "published"]


@pytest.mark.parametrize(
    ("key", "xid", "is_same"),
    [(b"fixed", 1, True), (b"k", 9, True), (b"fixed", 9, False)],
)
async def test_row_with_an_edited_payload_matches_its_parked_event_in_a_single_table(
    key, xid, is_same
):
    async with ParkingStore(MemorySink(), NAME) as store:
        await store.keep([rejected(1)])
    outcomes = Outcomes(stored_position(covered=(Covered(1, 1, ()),)), store.log)

    assert outcomes.entry_of("1", key)
    row = plain(1)._replace(key=key, value=b"fixed")
    assert bool(outcomes.claim(row, "t", xid)) is is_same


@pytest.mark.parametrize("parked_event", ["", at(1)])
async def test_emptied_parking_store_is_not_reported_as_lost(parked_event):
    sink, position = (
        MemorySink(),
        stored_position(has_parked=True, parked_event=parked_event),
    )
    with pytest.raises(ParkingLost):
        await load_outcomes(sink, NAME, position)

    async with ParkingStore(sink, NAME) as store:
        await store.keep([rejected(1)])
        await store.release({at(1)})
    compacted = dict(sink.parking.records).items()
    sink.parking.records = [record for record in compacted if record[1]]
    assert (await load_outcomes(sink, NAME, position)).entries == []


async def test_running_relay_notices_that_its_store_is_gone(monkeypatch):
    monkeypatch.setattr("cdc.parking.delivery.REQUEST_POLL_S", 0.001)
    shop = await parked_shop(event(1))
    position = shop.parking.annotate(stored_position())
    shop.place.records.clear()

    with pytest.raises(SinkUncertain):
        await shop.fails()
    async with shop.parking:
        with pytest.raises(ParkingLost):
            shop.parking.refusals(Lsn(0), position)


@pytest.mark.parametrize("name", [at(1), "~" + at(1), "+" + at(1), "?a", "!", "new"])
@pytest.mark.parametrize("version", [1, 2, "1"])
async def test_unknown_format_version_stops_the_relay_until_the_record_is_removed(
    name, version
):
    sink = MemorySink()
    sink.parking.records.append((f"{NAME}#{name}", orjson.dumps({"version": version})))
    with pytest.raises(OperatorNeeded, match="format version"):
        await load_outcomes(sink, NAME, None)

    sink.parking.records.append((f"{NAME}#{name}", None))
    assert (await load_outcomes(sink, NAME, None)).entries == []


@pytest.mark.parametrize("action", ["discard", "retry"])
async def test_retry_or_discard_does_not_wait_for_an_unrelated_missing_topic(
    action, monkeypatch
):
    monkeypatch.setattr("cdc.parking.delivery.REQUEST_POLL_S", 0.01)
    shop = Shop()
    shop.sink._missing.add("outbox.event.late")
    frames = transaction(500, relation(), insert("late", "late", "x", "t", "{}"))
    frames += transaction(1000, no_id(), event(1))
    async with shop.session() as stream:
        stream.play(*frames)
        await shop.has_parked(2)
        assert [one.position for one in shop.parking.reasons()] == [at(1000)]
        await shop.place.append([(f"{NAME}#+{at(1000)}", document_of(rejected(1000)))])
        await shop.answer(await shop.ask(action, at(1000)))
        assert shop.ids() == ["1000"] * (action == "retry") + ["id-1"]
        assert stream.confirmed < 500
        shop.sink.create_topic("outbox.event.late")

    assert (shop.parked(), shop.log.corrections) == ([], {})
    assert [*shop.log.settled] == [at(1000)]


async def test_skipped_event_is_not_reconsidered_when_the_stream_resends_it():
    shop = Shop("skip")
    for policy in ("skip", "stop"):
        shop.config = shop.config._replace(policy=policy)
        shop.started()
        async with shop.session() as stream:
            stream.play(*transaction(1000, relation(), no_id()))
            await eventually(lambda: shop.stream.confirmed > 1000)

    assert len(shop.place.records) == 1


def test_parked_event_blocks_its_key_in_all_topics_that_share_an_order():
    log = ParkedLog(NAME, scope=lambda topic, _headers: topic.partition(".")[0])
    log.take(log.key_of(at(1)), document_of(rejected(1, topic="order.Paid")))
    refusals = Refusals("park", parked=log.events, scope=log.scope)

    blocked, free = refusals.mark([plain(2, "order.Shipped"), plain(3, "user.Paid")])
    assert (blocked.reason, free.topic) == (BEHIND, "user.Paid")


def test_retry_keeps_the_time_of_a_timestamp_column():
    mapping = replace(MAPPING, columns=replace(MAPPING.columns, timestamp=("at",)))
    assert event_in(document_of(rejected(1)), mapping, now_ms=9).timestamp_ms == 5
