"""The parking store may be absent, unreadable, or changed by another relay."""

import pytest

from cdc.errors import (
    SettingsError,
    SinkDenied,
)
from cdc.parking.delivery import Parking
from cdc.runtime.runtime_state import RuntimeState
from cdc.testing import MemorySink
from tests.unit.cdc.parking.shop import Shop, at, config, parked_shop
from tests.unit.cdc.relay.parts import (
    COMMIT_SIZE,
    event,
    relation,
    stored_position,
    transaction,
)
from tests.waiting import eventually
from walferry_base.lsn import Lsn

pytestmark = pytest.mark.usefixtures("virtual_time")


async def test_stop_and_skip_policies_need_no_parking_store() -> None:
    sink = MemorySink()
    sink.parking = None
    with pytest.raises(SettingsError, match="no place to park"):
        Parking(config(), sink, RuntimeState())
    parking = Parking(config("skip"), sink, RuntimeState())

    async with parking:
        assert parking.remedy(at(1)) == ""


async def test_unreadable_store_is_ignored_if_nothing_was_parked() -> None:
    shop = Shop("stop")
    shop.place.failing = SinkDenied("no", hint="GRANT it")

    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), event(1)))
        await shop.sink.wait_for(1)
        remedy = shop.parking.remedy(at(1))
    assert remedy.endswith(f": GRANT it and then cdc parked park {at(1)}")
    with pytest.raises(SinkDenied):
        async with Parking(config(), shop.sink, RuntimeState()):
            pass


async def test_unreadable_store_with_parked_events_stops_the_relay() -> None:
    """Later events would overtake the parked ones of their keys."""
    shop = Shop("skip")
    shop.place.failing = SinkDenied("no", hint="GRANT it")

    async with shop.parking as parking:
        parking.refusals(Lsn(100), stored_position(100))
        with pytest.raises(SinkDenied, match="may not read them any more") as denied:
            parking.refusals(Lsn(100), stored_position(100, has_parked=True))

    assert denied.value.hint == "GRANT it"


async def test_parking_store_is_reread_after_a_promotion() -> None:
    """The parking table went back with its database; the relay's memory did not."""
    shop = await parked_shop(event(1), event(2, "other"))
    shop.place.records.clear()

    shop.parking.for_history("promoted")
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), event(1), event(2, "other")))
        await eventually(lambda: stream.confirmed == 1000 + COMMIT_SIZE)

    assert shop.ids() == ["id-2", "id-1", "id-2"]


async def test_store_is_reread_after_a_long_time_as_standby(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Another relay has delivered the event, and its tombstone has expired."""
    shop = await parked_shop(event(1))
    shop.place.records.clear()
    monkeypatch.setattr("cdc.parking.delivery.REREAD_AFTER_S", 0.0)

    async with shop.session(1000 + COMMIT_SIZE) as stream:
        stream.play(*transaction(2000, relation(), event(2)))
        await shop.sink.wait_for(1)
