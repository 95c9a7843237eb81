"""A crash or a failed session neither repeats nor reorders parked events."""

import time
lazy from collections.abc import AsyncIterator

import pytest

from cdc.errors import (
    RecordRefused,
    SinkDenied,
    SinkUncertain,
)
from cdc.testing import FaultScript, MemorySink
from tests.unit.cdc.parking.shop import NAME, Shop, at, no_id, parked_shop
from tests.unit.cdc.relay.parts import (
    COMMIT_SIZE,
    event,
    insert,
    relation,
    transaction,
)
from tests.waiting import eventually

pytestmark = pytest.mark.usefixtures("virtual_time")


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


async def test_retry_sends_later_events_without_waiting_for_earlier_acks() -> None:
    """After a restart, a retry takes one round now and one when the stream arrives."""
    shop = await parked_shop(event(1), faults=FaultScript(hold={0}))
    later = transaction(2000, relation(), event(2))
    async with shop.session(1000 + COMMIT_SIZE) as stream:
        stream.play(*later)
        await shop.has_parked(2)

    shop.started()
    name = await shop.ask("retry", at(1000), at(2000))
    async with shop.session(1000 + COMMIT_SIZE) as stream:
        stream.play(*later)
        await eventually(lambda: len(shop.sink._held) == 2, what="both are in flight")
        assert name not in shop.log.answers
        shop.sink.release()
        answer = await shop.answer(name)

    assert answer == {"done": [at(1000), at(2000)], "left": {}}
    assert shop.ids() == ["id-1", "id-2"]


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
