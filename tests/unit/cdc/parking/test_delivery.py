"""Rejected events are parked or skipped in stream order."""

import pytest

from cdc.errors import (
    OperatorNeeded,
    RecordRefused,
    RecordTooLarge,
    SinkUnavailable,
)
from cdc.parking.delivery import Parking
from cdc.runtime.metrics import RelayMetrics
from cdc.testing import FaultScript
from tests.unit.cdc.parking.shop import Shop, at, no_id, parked_shop
from tests.unit.cdc.relay.parts import (
    COMMIT_SIZE,
    event,
    relation,
    transaction,
)
from tests.waiting import eventually

pytestmark = pytest.mark.usefixtures("virtual_time")


async def test_unmappable_row_is_parked_and_the_stream_continues() -> None:
    shop = Shop()
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), event(1), no_id(), event(2)))
        stream.play(*transaction(2000, event(3, "other")))
        await eventually(lambda: stream.confirmed == 2000 + COMMIT_SIZE)

    assert shop.ids() == ["id-1", "id-3"]
    assert shop.parked() == [None, "id-2"]
    sample = RelayMetrics(shop.runtime).registry.get_sample_value
    assert sample("walferry_parked_events") == 2
    assert sample("walferry_events_refused_total", {"policy": "park"}) == 1


async def test_nothing_is_confirmed_before_the_parked_event_is_durable() -> None:
    shop = Shop()
    place = shop.place
    frames = transaction(1000, relation(), no_id()) + transaction(2000, event(1, "x"))

    async def breaks() -> None:
        async with shop.session() as stream:
            place.failing = SinkUnavailable("the disk is full")
            stream.play(*frames)
            await eventually(lambda: stream.is_finished)

    with pytest.raises(SinkUnavailable):
        await breaks()

    assert shop.stream.confirmed == 0
    assert shop.ids() == []


async def test_rejected_event_is_parked_after_the_reconnect() -> None:
    """So are its key's later events; a crash causes no duplicate."""
    refusal = RecordRefused("too large", event_position=at(1000))
    shop = Shop(faults=FaultScript(fail={0: refusal}))
    frames = transaction(1000, relation(), event(1), event(2), event(3, "other"))
    with pytest.raises(RecordRefused):
        await shop.fails(*frames)
    assert shop.parking.learn(refusal)
    assert not shop.parking.learn(refusal)

    for _ in range(2):
        async with shop.session() as stream:
            stream.play(*frames)
            await eventually(lambda: stream.confirmed == 1000 + COMMIT_SIZE)
        shop.started()

    assert shop.parked() == ["id-1", "id-2"]
    assert shop.ids() == ["id-3"] * 2
    assert len(shop.place.records) == 2


def test_rejection_that_names_no_event_stops_the_relay() -> None:
    known = RecordRefused("too large", event_position=at(1))
    assert not Shop().parking.learn(RecordRefused("the clocks differ"))
    assert not Shop("stop").parking.learn(known)
    assert Shop("skip").parking.learn(known)


async def test_skipped_event_is_counted_and_confirmed() -> None:
    shop = Shop("skip")
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), no_id()))
        stream.play(*transaction(2000, event(1)))
        await eventually(lambda: stream.confirmed == 2000 + COMMIT_SIZE)

    assert shop.ids() == ["id-1"]
    assert shop.parked() == []
    refused = RelayMetrics(shop.runtime).registry.get_sample_value(
        "walferry_events_refused_total", {"policy": "skip"}
    )
    assert refused == 1


async def test_stop_policy_parks_an_event_on_request() -> None:
    shop = Shop("stop")
    await shop.ask("park", at(1000))
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), no_id()))
        await shop.has_parked(1)

    assert shop.log.requests == {}
    assert shop.parking.remedy(at(1000)).endswith(f"cdc parked park {at(1000)}")
    assert shop.parking.remedy("") == ""


async def test_events_rejected_together_cause_only_one_reconnect() -> None:
    """Each additional session would resend the preceding events."""
    first, second = (
        RecordRefused("no", event_position=at(1000, number)) for number in range(2)
    )
    first.others = [second]
    shop = Shop()
    assert shop.parking.learn(first)

    async with shop.session() as stream:
        rows = event(1), event(2, "other"), event(3, "x")
        stream.play(*transaction(1000, relation(), *rows))
        await shop.has_parked(2)

    assert shop.ids() == ["id-3"]


async def test_size_limit_learned_from_the_broker_expires_while_idle(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The topic's limit may have been raised since."""
    monkeypatch.setattr("cdc.parking.delivery.LIMIT_S", 0.1)
    shop = Shop("skip")
    refusal = RecordTooLarge(
        "too large", event_position=at(1000), topic="outbox.event.order", limit_bytes=1
    )
    assert shop.parking.learn(refusal)

    async with shop.session() as stream:
        await eventually(lambda: not shop.parking._limits, what="the limit is over")
        stream.play(*transaction(2000, relation(), event(1)))
        await shop.sink.wait_for(1)


async def test_parking_limit_stops_the_relay_without_loss() -> None:
    """Each parked event takes memory."""
    shop = Shop()
    shop.parking = Parking(shop.config, shop.sink, shop.runtime, most=2)
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), no_id(), event(1)))
        await shop.has_parked(2)

    with pytest.raises(OperatorNeeded, match="2 events are parked") as error:
        await shop.fails(*transaction(2000, relation(), event(2)))

    assert "cdc parked retry --all" in error.value.hint
    assert shop.stream.confirmed == 0
    assert len(shop.parked()) == 2


async def test_stop_policy_parks_only_requested_events() -> None:
    """Even while a size limit is known."""
    shop = Shop("stop")
    refusal = RecordTooLarge(
        "too large", event_position=at(1000), topic="outbox.event.order", limit_bytes=5
    )
    await shop.ask("park", at(1000))
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), event(1)))
        await shop.has_parked(1)
    assert shop.parking.learn(refusal)  # it was sent after all, and rejected

    async with shop.session(1000 + COMMIT_SIZE) as stream:
        stream.play(*transaction(2000, relation(), event(2, "other")))
        await eventually(lambda: stream.confirmed == 2000 + COMMIT_SIZE)

    assert (shop.parked(), shop.ids()) == (["id-1"], ["id-2"])


async def test_redelivered_parked_event_is_not_stored_again() -> None:
    """Stored again, it would follow its successors after compaction."""
    shop = await parked_shop(event(1), event(2))
    records = list(shop.place.records)
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), event(1), event(2)))
        await eventually(lambda: stream.confirmed == 1000 + COMMIT_SIZE)

    assert shop.place.records == records
