"""Parked events are retried or discarded on request, in the order of their keys."""

import pytest

from cdc.errors import (
    RecordRefused,
)
from cdc.parking.log import ParkedLog
from cdc.testing import FaultScript
from tests.unit.cdc.parking.shop import NAME, Shop, at, no_id, parked_shop
from tests.unit.cdc.relay.parts import (
    COMMIT_SIZE,
    event,
    relation,
    transaction,
)
from tests.waiting import eventually

pytestmark = pytest.mark.usefixtures("virtual_time")


async def test_retry_delivers_in_order_while_the_relay_runs() -> None:
    """New events with the same key follow the retried ones."""
    shop = await parked_shop(event(1), event(2), event(3, "other"))
    async with shop.session(1000 + COMMIT_SIZE) as stream:
        name = await shop.ask("retry", at(1000))
        answer = await shop.answer(name)
        stream.play(*transaction(2000, relation(), event(4)))
        await shop.sink.wait_for(4)
        await eventually(lambda: stream.confirmed == 2000 + COMMIT_SIZE)

    assert answer == {"done": [at(1000)], "left": {}}
    assert shop.ids() == ["id-3", "id-1", "id-2", "id-4"]
    assert (shop.parked(), shop.log.began_ms) == ([], None)


async def test_position_does_not_advance_until_retried_events_are_acknowledged() -> (
    None
):
    """Otherwise a restart would retry an event after its successors."""
    held = FaultScript(hold={1})
    shop = await parked_shop(event(1), event(2, "other"), faults=held)
    await shop.ask("retry")
    async with shop.session(1000 + COMMIT_SIZE) as stream:
        stream.play(*transaction(2000, relation(), event(3)))
        await eventually(lambda: len(shop.sink._held) == 2)
        assert stream.confirmed == 1000 + COMMIT_SIZE
        assert shop.parked() == ["id-1"]
        shop.sink.release()
        await eventually(lambda: stream.confirmed == 2000 + COMMIT_SIZE)

    assert shop.ids() == ["id-2", "id-1", "id-3"]


async def test_failed_retry_stays_parked_and_reports_why() -> None:
    again = RecordRefused("still too large", event_position=at(1000))
    shop = await parked_shop(
        event(1), event(2), event(3, "other"), faults=FaultScript(fail={1: again})
    )
    name = await shop.ask("retry")
    with pytest.raises(RecordRefused):
        await shop.fails()
    assert shop.parking.learn(again)

    async with shop.session(1000 + COMMIT_SIZE) as stream:
        answer = await shop.answer(name)
        stream.play(*transaction(2000, relation(), event(4)))
        await shop.has_parked(3)

    assert answer == {
        "done": [],
        "left": {
            at(1000): "still too large",
            at(1000, 1): "it waits for an earlier event",
        },
    }


async def test_still_unmappable_row_stays_parked() -> None:
    shop = Shop()
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), no_id(), event(1), no_id("x")))
        await shop.has_parked(3)
        name = await shop.ask("retry", at(1000))
        answer = await shop.answer(name)

    assert "its id is NULL" in answer["left"][at(1000)]
    assert shop.parked() == [None, "id-1", None]


async def test_discarding_an_event_releases_the_events_it_blocked() -> None:
    shop = await parked_shop(event(1), event(2), event(3, "other"))
    async with shop.session(1000 + COMMIT_SIZE):
        name = await shop.ask("discard", at(1000))
        answer = await shop.answer(name)
        await shop.sink.wait_for(2)

    assert answer == {"done": [at(1000)], "left": {}}
    assert shop.ids() == ["id-3", "id-2"]
    assert shop.parked() == []


async def test_unblocked_event_that_fails_is_retried_only_on_request() -> None:
    """Each rejection ends a session, so automatic retries would never end."""
    too = RecordRefused("too large, too", event_position=at(1000, 1))
    shop = await parked_shop(
        event(1), event(2), event(3, "other"), faults=FaultScript(fail={1: too})
    )
    await shop.ask("discard", at(1000))
    with pytest.raises(RecordRefused):
        await shop.fails()
    assert shop.parking.learn(too)

    for _ in range(2):
        async with shop.session(1000 + COMMIT_SIZE) as stream:
            stream.play(*transaction(3000, relation(), event(4, "other")))
            await shop.sink.wait_for(len(shop.ids()) + 1)
    assert shop.parked() == ["id-2"]
    assert shop.ids() == ["id-3", "id-4", "id-4"]

    async with shop.session(1000 + COMMIT_SIZE):
        await shop.ask("retry", at(1000, 1))
        await shop.has_parked(0)
    assert shop.ids()[-1] == "id-2"


async def test_reason_of_a_failed_retry_is_stored_until_the_event_leaves() -> None:
    """The second event was only blocked, and is rejected once it is tried."""
    refusal = RecordRefused("invalid", event_position=at(1000, 1))
    shop = await parked_shop(event(1), event(2))
    shop.parking.learn(refusal)
    async with shop.session(1000 + COMMIT_SIZE):
        await eventually(lambda: shop.log.failures)

    shop.started()
    async with shop.session(1000 + COMMIT_SIZE):
        reasons = [entry.reason for entry in shop.parking.reasons()]
        assert reasons == ["too large", "invalid"]
        brief = ParkedLog(NAME, detailed=1)
        for record in shop.place.records:
            brief.take(*record)
        assert [*brief.entries] == [at(1000)]

        await shop.answer(await shop.ask("retry"))

    assert (shop.ids(), shop.log.failures) == (["id-1", "id-2"], {})
