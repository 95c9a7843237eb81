"""Rejected events are parked in stream order, and retried on request."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import orjson
import pytest

from cdc.errors import (
    OperatorNeeded,
    RecordRefused,
    RecordTooLarge,
    SettingsError,
    SinkDenied,
    SinkUnavailable,
    SinkUncertain,
)
from cdc.metrics import RelayMetrics
from cdc.parking.delivery import Parking
from cdc.parking.log import ParkedLog, id_in
from cdc.parking.policy import ParkingSettings
from cdc.testing import FaultScript, MemoryParking, MemorySink
from slots.lsn import Lsn
from tests.unit.cdc.relay.parts import (
    COMMIT_SIZE,
    MAPPING,
    ScriptedStream,
    event,
    insert,
    relation,
    relay,
    stored_position,
    transaction,
)
from tests.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from cdc.parking.policy import Policy

NAME = "shop"


def config(policy: Policy = "park", **changes: Any) -> ParkingSettings:
    return ParkingSettings(NAME, MAPPING, policy, **changes)


class Shop:
    """A relay with an in-memory sink, across several sessions.

    ``stream`` is the stream of the latest session.
    """

    def __init__(
        self, policy: Policy = "park", faults: FaultScript | None = None, **changes: Any
    ) -> None:
        self.sink = MemorySink(faults)
        self.config = config(policy, **changes)
        self.metrics = RelayMetrics()
        self.parking = self.started()
        self.stream = ScriptedStream()

    def started(self) -> Parking:
        """Start over like a new process, without any in-memory state."""
        self.parking = Parking(self.config, self.sink, self.metrics)
        return self.parking

    @asynccontextmanager
    async def session(self, at: int = 0) -> AsyncIterator[ScriptedStream]:
        """Run a session, and raise any error that ends it."""
        self.stream = stream = ScriptedStream(Lsn(at))
        async with self.sink, self.parking as parking:
            subject = relay(stream, self.sink, self.metrics, parking=parking)
            task = asyncio.create_task(subject.run(grace_s=5.0))
            try:
                yield stream
                subject.stop(grace_s=5.0)
                async with asyncio.timeout(10):
                    await task
            finally:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)

    async def fails(self, *frames: Any) -> None:
        """Run a session until it fails, and raise its error."""
        start = 0 if frames else 1000 + COMMIT_SIZE
        async with self.session(start) as stream:
            stream.play(*frames)
            await eventually(lambda: stream.is_finished)

    @property
    def place(self) -> MemoryParking:
        """The sink's parking store."""
        assert isinstance(self.sink.parking, MemoryParking)
        return self.sink.parking

    @property
    def log(self) -> ParkedLog:
        """The contents of the parking store."""
        log = ParkedLog(NAME)
        for key, document in self.place.records:
            log.take(key, document)
        return log

    def parked(self) -> list[str | None]:
        documents = dict(self.place.records)
        live = [documents[self.log.key_of(position)] for position in self.log.events]
        return [id_in(document or b"{}") or None for document in live]

    async def has_parked(self, count: int) -> None:
        await eventually(lambda: len(self.parked()) == count, what=f"{count} parked")

    async def ask(self, what: str, *events: str) -> str:
        """Store a request as ``cdc parked`` does, and return its name."""
        assert self.sink.parking is not None
        wanted: dict[str, Any] = {"events": events} if events else {"all": True}
        request = orjson.dumps({"ask": what} | wanted)
        await self.sink.parking.append([(f"{NAME}#?{what}", request)])
        return f"?{what}"

    async def answer(self, name: str) -> dict[str, Any]:
        log = await eventually(lambda: self.log.answers.get(name), what="an answer")
        assert log is not None
        answer: dict[str, Any] = log["answer"]
        return answer

    def ids(self) -> list[str]:
        return [event.event_id for event in self.sink.events]


def at(lsn: int, ordinal: int = 0) -> str:
    return f"0000-{lsn:016X}-{ordinal:08X}"


def no_id(key: str = "k") -> bytes:
    return insert(None, "order", key, "Placed", "{}")


async def test_unmappable_row_is_parked_and_the_stream_continues() -> None:
    shop = Shop()
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), event(1), no_id(), event(2)))
        stream.play(*transaction(2000, event(3, "other")))
        await eventually(lambda: stream.confirmed == 2000 + COMMIT_SIZE)

    assert shop.ids() == ["id-1", "id-3"]
    assert shop.parked() == [None, "id-2"]
    sample = shop.metrics.registry.get_sample_value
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
    refused = shop.metrics.registry.get_sample_value(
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


async def parked_shop(*rows: bytes, **changes: Any) -> Shop:
    """Return a relay that has rejected the first of these rows."""
    refusal = RecordRefused("too large", event_position=at(1000))
    shop = Shop(**changes)
    shop.parking.learn(refusal)
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), *rows))
        await eventually(lambda: stream.confirmed == 1000 + COMMIT_SIZE)
    return shop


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


async def test_retried_event_is_not_delivered_twice_after_a_restart() -> None:
    """Even if the restart temporarily blocks it behind an earlier event."""
    lost = FaultScript(lose_answer={0: SinkUncertain("no answer")})
    shop = await parked_shop(event(1), event(2), faults=lost)
    ordered = shop.config
    shop.config = ordered._replace(parks_key=False)
    shop.started()
    with pytest.raises(SinkUncertain):
        await shop.fails()
    assert shop.ids() == ["id-2"]

    for shop.config in (ordered, ordered._replace(parks_key=False)):
        shop.started()
        async with shop.session(1000 + COMMIT_SIZE):
            await shop.answer(await shop.ask("retry", at(9)))
    assert (shop.parked(), shop.ids()) == (["id-1"], ["id-2"])


IDS = ("1", "2")
"""These ids may be reused, so they do not prove what has been delivered."""


def named(event_id: str, key: str = "k") -> bytes:
    return insert(event_id, "order", key, "Placed", "{}")


async def test_interrupted_retry_causes_no_duplicate() -> None:
    """An event counts as parked until its delivery is recorded."""
    lost = FaultScript(lose_answer={1: SinkUncertain("no answer")})
    shop = await parked_shop(*(named(one) for one in IDS), event(1, "x"), faults=lost)
    await shop.ask("retry")
    with pytest.raises(SinkUncertain):
        await shop.fails()
    assert len(shop.parked()) == 2

    shop.started()
    async with shop.session(1000 + COMMIT_SIZE):
        await shop.has_parked(0)
        await shop.answer("?retry")

    assert shop.ids() == ["id-1", *IDS]


async def test_event_parked_after_later_events_of_its_key_is_retried_before_them() -> (
    None
):
    """The relay died before the rejection, with later events already parked."""
    shop = Shop(faults=FaultScript(hold={0}))
    early = transaction(1000, relation(), event(1), event(2))
    late = transaction(2000, no_id(), event(3))

    async def dies() -> None:
        async with shop.session() as stream:
            stream.play(*early, *late)
            await shop.has_parked(2)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        await dies()

    shop.started().learn(RecordRefused("too large", event_position=at(1000)))
    async with shop.session() as stream:
        stream.play(*early, *late)
        await eventually(lambda: stream.confirmed == 2000 + COMMIT_SIZE)
    assert (len(shop.parked()), shop.ids()) == (4, [])

    await shop.ask("discard", at(2000))
    await shop.ask("retry", at(1000))
    async with shop.session(2000 + COMMIT_SIZE):
        await shop.has_parked(0)
    assert shop.ids() == ["id-1", "id-2", "id-3"]


class WriteOnly(MemorySink):
    """A sink whose records cannot be read back."""

    async def event_positions(
        self, topic: str, *, since_ms: int
    ) -> AsyncIterator[list[tuple[str, str]]]:
        raise SinkDenied(f"topic {topic} may not be read since {since_ms}")
        yield []


async def test_relay_without_read_access_to_the_sink_still_retries_parked_events() -> (
    None
):
    """Without a read-back, an interrupted retry causes duplicates."""
    lost = FaultScript(lose_answer={1: SinkUncertain("no answer")})
    shop = await parked_shop(event(1), event(2, "other"), faults=lost)
    shop.sink.published_ids = WriteOnly()
    await shop.ask("retry")
    with pytest.raises(SinkUncertain):
        await shop.fails()

    async with shop.session(1000 + COMMIT_SIZE) as stream:
        stream.play(*transaction(2000, relation(), event(3)))
        await shop.sink.wait_for(4)

    assert shop.parked() == []
    assert shop.ids() == ["id-2", "id-1", "id-1", "id-3"]


class CountsReads(WriteOnly):
    """Counts the read-backs of topics."""

    reads = 0

    def event_positions(
        self, topic: str, *, since_ms: int
    ) -> AsyncIterator[list[tuple[str, str]]]:
        self.reads += 1
        return super().event_positions(topic, since_ms=since_ms)


async def test_topics_are_read_back_only_after_an_interrupted_retry() -> None:
    """One retry is still waiting for its topic when another is requested."""
    shop = await parked_shop(event(1), no_id("x"), event(2, "x"))
    shop.sink._missing.add("outbox.event.order")
    reader = shop.sink.published_ids = CountsReads()
    async with shop.session(1000 + COMMIT_SIZE):
        await shop.ask("retry", at(1000))
        await eventually(lambda: len(shop.sink._waiting) == 1)
        await shop.ask("discard", at(1000, 1))
        await eventually(lambda: len(shop.sink._waiting) == 2)
        shop.sink.create_topic("outbox.event.order")
        await shop.has_parked(0)

    assert reader.reads == 0


async def test_discarded_event_is_not_delivered_after_a_restart() -> None:
    """The stream resends it, because an earlier event was unacknowledged."""
    shop = await parked_shop(event(1), faults=FaultScript(hold={0}))
    later = transaction(2000, event(2, "other")) + transaction(3000, event(3))

    async def dies() -> None:
        async with shop.session(1000 + COMMIT_SIZE) as stream:
            stream.play(relation(), *later)
            await shop.has_parked(2)
            await shop.ask("discard", at(1000), at(3000))
            await eventually(lambda: at(1000) not in shop.log.events)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        await dies()

    shop.started()
    async with shop.session(1000 + COMMIT_SIZE) as stream:
        stream.play(relation(), *later)
        answer = await shop.answer("?discard")
        await eventually(lambda: stream.confirmed == 3000 + COMMIT_SIZE)

    assert answer == {"done": [at(1000), at(3000)], "left": {}}
    assert (shop.parked(), shop.ids()) == ([], ["id-2"])


async def test_stop_and_skip_policies_need_no_parking_store() -> None:
    sink = MemorySink()
    sink.parking = None
    with pytest.raises(SettingsError, match="no place to park"):
        Parking(config(), sink, RelayMetrics())
    parking = Parking(config("skip"), sink, RelayMetrics())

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
        async with Parking(config(), shop.sink, RelayMetrics()):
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


async def test_events_delivered_before_a_failed_retry_are_not_parked() -> None:
    """All of them were in one batch, whose delivery failed."""
    again = RecordRefused("still too large", event_position=at(1000, 1))
    rows = *(named(one) for one in IDS), event(1, "x")
    shop = await parked_shop(*rows, faults=FaultScript(lose_answer={1: again}))
    shop.sink.events.pop(0)
    name = await shop.ask("retry")
    with pytest.raises(RecordRefused):
        await shop.fails()
    shop.sink.events.pop()  # the rejected event
    assert shop.parking.learn(again)

    async with shop.session(1000 + COMMIT_SIZE):
        answer = await shop.answer(name)

    assert answer["done"] == [at(1000)]
    assert shop.parked() == [IDS[1]]
    assert shop.ids() == [IDS[0]]


async def test_parking_limit_stops_the_relay_without_loss() -> None:
    """Each parked event takes memory."""
    shop = Shop()
    shop.parking = Parking(shop.config, shop.sink, shop.metrics, most=2)
    async with shop.session() as stream:
        stream.play(*transaction(1000, relation(), no_id(), event(1)))
        await shop.has_parked(2)

    with pytest.raises(OperatorNeeded, match="2 events are parked") as error:
        await shop.fails(*transaction(2000, relation(), event(2)))

    assert "cdc parked retry --all" in error.value.hint
    assert shop.stream.confirmed == 0
    assert len(shop.parked()) == 2


async def test_retry_waits_for_the_stream_to_resend_earlier_events() -> None:
    """The relay died with an earlier event of the key in flight."""
    shop = Shop(faults=FaultScript(hold={0}))
    before = transaction(1000, relation(), event(1))
    refused = transaction(2000, no_id(), event(2))

    async def dies() -> None:
        async with shop.session() as stream:
            stream.play(*before, *refused)
            await shop.has_parked(2)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        await dies()
    assert shop.ids() == []

    shop.started()
    name = await shop.ask("discard", at(2000))
    async with shop.session() as stream:
        stream.play(*before, *refused)
        answer = await shop.answer(name)
        await shop.has_parked(0)

    assert answer == {"done": [at(2000)], "left": {}}
    assert shop.ids() == ["id-1", "id-2"]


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


async def test_read_back_ignores_another_relay_at_the_same_position() -> None:
    """One transaction writes to both relays' tables, and they share a topic."""
    shop = await parked_shop(event(1), event(2, "other"), faults=FaultScript())
    await shop.ask("retry")
    began_ms = time.time_ns() // 1_000_000
    await shop.place.append([(f"{NAME}#!", b"%d" % began_ms)])
    (other,) = shop.sink.events
    headers: list[tuple[str, bytes | None]] = [("cdc.position", at(1000).encode())]
    shop.sink.events[0] = other._replace(headers=headers, timestamp_ms=began_ms)

    async with shop.session(1000 + COMMIT_SIZE):
        await shop.has_parked(0)

    assert shop.ids() == ["id-2", "id-1"]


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
