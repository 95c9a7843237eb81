"""A streaming relay parks a sender's waiting events when an operator asks."""

import asyncio

import orjson
import pytest

from cdc.errors import RecordRefused
from cdc.parking.waiting import LIST_WAITING, PARK_WAITING
from cdc.sinks import Busy, Sender
from cdc.testing import MemoryParking
from tests.unit.cdc.parking.shop import NAME, Shop, at
from tests.unit.cdc.relay.parts import COMMIT_SIZE, event, relation, transaction
from tests.waiting import eventually

pytestmark = pytest.mark.usefixtures("virtual_time")


class Tenants(Sender):
    """Fails the keys that begin with ``down``, and those that begin with ``bad``."""

    def __init__(self):
        self.parking, self.events, self.is_down = MemoryParking(), [], True

    async def send(self, event):
        await asyncio.sleep(0.005)
        if event.key.startswith(b"bad"):
            raise RecordRefused("invalid")
        if self.is_down and event.key.startswith(b"down"):
            raise Busy("503")
        self.events.append(event)


def shop_with(policy="stop"):
    shop = Shop(policy)
    shop.sink = Tenants()
    shop.started()
    return shop


def play(stream, *keys, first=1):
    for number, key in enumerate(keys, first):
        stream.play(*transaction(1000 * number, relation(), event(number, key)))
    return 1000 * number + COMMIT_SIZE


async def request(shop, ask, **members):
    document = orjson.dumps({"ask": ask, **members})
    await shop.place.append([(f"{NAME}#?{ask}", document)])


async def answer(shop, ask, **members):
    await request(shop, ask, **members)
    for _ in range(120):
        await asyncio.sleep(1)
        if found := shop.log.answers.get(f"?{ask}"):
            return found["answer"]
    pytest.fail("the relay has not answered")


@pytest.mark.parametrize("policy", ["stop", "skip", "park"])
async def test_listed_events_are_parked_and_retried_in_order(policy):
    shop = shop_with(policy)
    async with shop.session() as stream:
        end = play(stream, "down-a", "up", "down-b", "down-a")
        waiting = (await answer(shop, LIST_WAITING))["waiting"]
        listed = [(one["key"], one["events"]) for one in waiting["oldest"]]
        assert listed == [("down-a", 2), ("down-b", 1)]
        assert (waiting["keys"], waiting["events"], waiting["untried"]) == (2, 3, 0)
        await asyncio.sleep(60)
        assert not shop.parked()

        await answer(shop, PARK_WAITING, until=waiting["until"])

        assert sorted(shop.parked()) == ["id-1", "id-3", "id-4"]
        await eventually(lambda: stream.confirmed == end)
        shop.sink.is_down = False
        end = play(stream, "down-a", first=5)
        await eventually(lambda: stream.confirmed == end)
        assert shop.ids() == ["id-2"]
        assert not (await answer(shop, "retry", all=True))["left"]

    of_key = [one.event_id for one in shop.sink.events if one.key == b"down-a"]
    assert (of_key, len(shop.ids())) == (["id-1", "id-4", "id-5"], 5)


async def test_relay_answers_as_soon_as_it_has_parked_the_last_event():
    """It may reconnect once nothing waits, and the next session ignores the request."""
    shop = shop_with()
    async with shop.session() as stream:
        play(stream, "down-a", "down-b", "down-a")
        waiting = (await answer(shop, LIST_WAITING))["waiting"]
        await asyncio.sleep(60)

        await request(shop, PARK_WAITING, until=waiting["until"])
        await eventually(lambda: len(shop.parked()) == 3)
        await asyncio.sleep(0.1)

        assert f"?{PARK_WAITING}" in shop.log.answers


async def test_topic_that_is_down_has_only_its_failing_events_parked():
    """Most events are still untried, and one of those is a healthy tenant's."""
    shop = shop_with()
    keys = [f"down-{n}" if n != 500 else "up" for n in range(1000)]
    async with shop.session() as stream:
        end = play(stream, *keys)
        waiting = (await answer(shop, LIST_WAITING))["waiting"]
        assert waiting["untried"] > 500
        assert "cdc parked park --all" in shop.sink.troubles[0].remedy

        await answer(shop, PARK_WAITING, until=waiting["until"])

        await eventually(lambda: stream.confirmed == end)

    assert (shop.ids(), len(shop.log.events)) == (["id-501"], 999)


async def test_keys_that_fail_after_the_listing_keep_waiting():
    shop = shop_with()
    async with shop.session() as stream:
        play(stream, "down-a")
        waiting = (await answer(shop, LIST_WAITING))["waiting"]
        end = play(stream, "down-b", first=2)
        await asyncio.sleep(60)

        await answer(shop, PARK_WAITING, until=waiting["until"])

        assert shop.parked() == ["id-1"]
        shop.sink.is_down = False
        await asyncio.sleep(40)
        assert stream.confirmed == end


async def test_rejected_event_still_stops_the_relay_afterwards():
    shop = shop_with()

    async def run():
        async with shop.session() as stream:
            play(stream, "down-a")
            await answer(shop, PARK_WAITING, until=at(9000))
            play(stream, "bad", first=2)
            await asyncio.sleep(60)

    with pytest.raises(RecordRefused):
        await run()

    assert shop.parked() == ["id-1"]


async def test_requests_of_a_killed_command_or_for_a_recovery_park_nothing():
    shop = shop_with()
    await shop.place.append(
        [(f"{NAME}#?old", orjson.dumps({"ask": PARK_WAITING, "until": at(9000)}))]
    )
    async with shop.session() as stream:
        play(stream, "down-a")
        await request(shop, PARK_WAITING)
        await asyncio.sleep(60)

        assert not shop.parked()
        shop.sink.is_down = False
        await asyncio.sleep(40)


async def test_untried_events_are_reached_while_the_tenant_keeps_writing():
    """During an outage, a sender probes with the newest events."""
    shop = shop_with()

    async def write(stream):
        for number in range(1001, 2000):
            play(stream, f"down-{number}", first=number)
            await asyncio.sleep(0.2)

    async with shop.session() as stream:
        end = play(stream, *(f"down-{n}" for n in range(600)))
        await asyncio.sleep(300)
        waiting = (await answer(shop, LIST_WAITING))["waiting"]
        assert waiting["untried"]
        writer = asyncio.create_task(write(stream))
        await asyncio.sleep(60)

        await answer(shop, PARK_WAITING, until=waiting["until"])

        writer.cancel()
        await eventually(lambda: stream.confirmed >= end)
        assert len(shop.log.events) == 600
        shop.sink.is_down = False
        await asyncio.sleep(60)
