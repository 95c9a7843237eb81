"""A graceful stop repeats nothing, although one key waits while others continue."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
from structlog.testing import capture_logs

from cdc.errors import RecordRefused, SinkUnavailable, SinkUncertain, Undelivered
from cdc.outbox import Event
from cdc.outbox.event import with_detected_headers, without_detected_headers
from cdc.parking.log import carried_event_in, carry_over, document_of
from cdc.sinks import Sender
from cdc.testing import MemoryParking, MemoryPositions, ScriptedStream
from tests.unit.cdc.parking.shop import Shop, at
from tests.unit.cdc.relay.parts import MAPPING, event, relation, relay, transaction

pytestmark = pytest.mark.usefixtures("virtual_time")


class Receiver(Sender):
    def __init__(self):
        self.parking, self.events, self.delay_s = MemoryParking(), [], 0.01
        self.failing = {b"w": SinkUnavailable("no such queue")}

    def failure_scope(self, event):
        return event.key.decode()

    async def send(self, event):
        await asyncio.sleep(self.delay_s)
        if error := self.failing.get(event.key) or self.failing.get(event.event_id):
            raise error
        self.events.append(event)


class Deploys(Shop):
    """Each run resumes the WAL at the confirmed position. The key w waits."""

    def __init__(self, *transactions, policy="stop"):
        super().__init__(policy)
        self.sink, self.positions = Receiver(), MemoryPositions()
        self.wal, self.keys = {}, ""
        self.commit(*transactions)

    def commit(self, *transactions):
        for keys in transactions:
            lsn = 1000 * (len(self.wal) + 1)
            rows = [event(n, key) for n, key in enumerate(keys, len(self.keys))]
            self.wal[lsn] = transaction(lsn, relation(), *rows)
            self.keys += keys

    @asynccontextmanager
    async def running(self, seconds=100, **sizes):
        self.stream = stream = ScriptedStream(self.stream.confirmed)
        for lsn, frames in self.wal.items():
            if lsn >= stream.confirmed:
                stream.play(*frames)
        async with self.sink, self.started() as parking:
            subject = relay(
                stream,
                self.sink,
                self.runtime,
                parking=parking,
                store=self.positions,
                **sizes,
            )
            task = asyncio.create_task(subject.run(grace_s=10))
            await asyncio.wait([task], timeout=seconds)
            yield task
            subject.stop(grace_s=10)
            with suppress(asyncio.CancelledError):
                await task

    async def run(self, seconds=100, **sizes):
        async with self.running(seconds, **sizes):
            pass

    def numbers(self, key):
        return [int(e.event_id[3:]) for e in self.sink.events if e.key == key.encode()]

    def assert_delivered_once(self):
        for key in set(self.keys):
            assert self.numbers(key) == [n for n, k in enumerate(self.keys) if k == key]
        assert not self.log.events


@pytest.mark.parametrize("policy", ["stop", "park", "skip"])
@pytest.mark.parametrize("batch_bytes", [1, 1000, 1 << 20])
async def test_waiting_events_outlast_deploys_and_arrive_by_themselves(
    policy, batch_bytes
):
    shop = Deploys(policy=policy)
    for _ in range(3):
        shop.commit("awb", "a", "wwa", "w")
        await shop.run(batch_bytes=batch_bytes)

    async with shop.running(3600):
        assert shop.sink.troubles
        assert shop.runtime.oldest_event_age_s() > 86400  # committed long ago
        assert shop.runtime.parked_events == 0
        shop.sink.failing.clear()
        await asyncio.sleep(300)

    shop.assert_delivered_once()
    assert shop.runtime.totals.events == len(shop.keys)


@pytest.mark.parametrize("batch_bytes", [1, 1000, 5000])
async def test_stops_inside_the_transactions_of_a_backlog_repeat_nothing(batch_bytes):
    shop = Deploys(*["aaaabaaacaaaaaa"] * 5)
    shop.sink.delay_s = 1.1

    for seconds in (1, 2, 3, 1, 1, 200):
        await shop.run(seconds, batch_bytes=batch_bytes, window_bytes=6000)

    shop.assert_delivered_once()


async def test_outage_without_a_later_delivery_carries_nothing_over():
    shop = Deploys("w", "w")

    with pytest.raises(Undelivered):
        await shop.run()

    assert not shop.place.records


@pytest.mark.parametrize("store", ["place", "positions"])
async def test_failed_write_at_the_stop_only_repeats_events(store):
    shop = Deploys("wa", "w")
    with capture_logs() as logs, suppress(Undelivered, SinkUnavailable):
        async with shop.running():
            getattr(shop, store).failing = SinkUnavailable()
    getattr(shop, store).failing = None
    shop.sink.failing.clear()

    await shop.run()

    assert (shop.numbers("w"), shop.numbers("a")) == ([0, 2], [1, 1])
    assert not shop.log.events
    assert ("events_not_carried_over" in str(logs)) == (store == "place")


async def test_crash_repeats_only_what_followed_the_last_graceful_stop():
    shop = Deploys("wa")
    await shop.run()
    shop.commit("a")
    async with shop.running() as task:
        task.cancel()
    shop.sink.failing.clear()

    await shop.run()

    assert (shop.numbers("w"), shop.numbers("a")) == ([0], [1, 2, 2])


@pytest.mark.parametrize(
    ("policy", "delivered", "parked"),
    [("stop", [], 3), ("park", [], 3), ("skip", [1, 3], 0)],
)
async def test_policy_applies_if_a_carried_event_is_rejected(policy, delivered, parked):
    shop = Deploys("wwa", policy=policy)
    await shop.run()
    shop.sink.failing = {"id-0": RecordRefused("too large")}
    if policy == "stop":
        with pytest.raises(RecordRefused) as refusal:
            await shop.run()
        assert not shop.parking.learn(refusal.value)
        await shop.ask("park", refusal.value.event_position)
    shop.commit("wa")

    await shop.run(1000)

    assert (shop.numbers("w"), shop.numbers("a")) == (delivered, [2, 4])
    assert len(shop.log.events) == shop.runtime.parked_events == parked
    assert not shop.log.requests


async def test_carried_event_is_discarded_while_it_waits():
    shop = Deploys("wa")
    await shop.run()
    shop.commit("a")
    with suppress(SinkUncertain):  # the relay reconnects
        async with shop.running() as task:
            request = await shop.ask("discard", at(1000))
            await asyncio.wait([task], timeout=30)
            assert task.done()
    shop.sink.failing.clear()

    await shop.run()

    assert (await shop.answer(request))["done"] == [at(1000)]
    assert shop.ids() == ["id-1", "id-2"]


async def test_retry_of_a_carried_event_is_answered_once_it_is_delivered():
    shop = Deploys("wa")
    await shop.run()
    request = await shop.ask("retry")

    async with shop.running():
        shop.sink.failing.clear()
        await asyncio.sleep(300)

    assert await shop.answer(request) == {"done": [at(1000)], "left": {}}
    shop.assert_delivered_once()


@pytest.mark.parametrize("kind", [Event, with_detected_headers(1)])
async def test_event_is_carried_over_unchanged(kind):
    headers = [("id", b"1"), ("note", b"\xff"), ("cdc.position", at(1).encode())]
    sent = kind("1", "orders", b"k", b"\0", headers, 123, 4, 99)

    restored, at_us = carried_event_in(document_of(carry_over(sent, 7)), MAPPING)

    assert (restored, at_us) == (sent, 7)
    assert without_detected_headers(restored) == without_detected_headers(sent)
