"""A graceful stop repeats nothing, and the position passes no event that waits."""

import asyncio
import random
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from cdc.errors import Paused, RecordRefused, SinkUnavailable, Undelivered
from cdc.position.record import TableIdentity
from cdc.relay.acknowledgements import delivered_before
from cdc.relay.destination import Destination
from cdc.sinks import Withdrawn
from tests.unit.cdc.parking.deploys import Deploys
from tests.unit.cdc.parking.shop import at
from tests.unit.cdc.relay.parts import COMMIT_SIZE, stored_position

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.mark.parametrize("policy", ["stop", "park", "skip"])
@pytest.mark.parametrize("batch_bytes", [1, 1000, 1 << 20])
async def test_waiting_events_outlast_deploys_and_arrive_by_themselves(
    policy, batch_bytes
):
    shop = Deploys(policy=policy)
    for _ in range(3):
        shop.commit("awb", "a", "wwa", "w")
        await shop.run(batch_bytes=batch_bytes)

    assert (shop.stream.confirmed, shop.place.records) == (0, [])
    async with shop.running(3600):
        assert shop.sink.troubles
        assert shop.runtime.oldest_event_age_s() > 86400  # committed long ago
        assert shop.runtime.parked_events == 0
        shop.sink.failing.clear()
        await asyncio.sleep(300)

    shop.assert_delivered_once()
    assert shop.runtime.totals.events == len(shop.keys)
    assert shop.position.delivery_note is None
    assert shop.position.last_transaction.end_lsn == max(shop.wal) + COMMIT_SIZE


@pytest.mark.parametrize("batch_bytes", [1, 1000, 5000])
async def test_stops_inside_the_transactions_of_a_backlog_repeat_nothing(batch_bytes):
    shop = Deploys(*["aaaabaaacaaaaaa"] * 5)
    shop.sink.delay_s = 1.1

    for seconds in (1, 2, 3, 1, 1, 200):
        await shop.run(seconds, batch_bytes=batch_bytes, window_bytes=6000)

    shop.assert_delivered_once()


async def test_only_a_stop_inside_a_transaction_warns_of_it():
    shop = Deploys("a" * 100)
    shop.sink.delay_s = 1.1

    for seconds, warnings in [(1, 1), (200, 0)]:
        with capture_logs() as logs:
            await shop.run(seconds, batch_bytes=1000, window_bytes=2000)

        cuts = [line for line in logs if line["event"] == "transaction_cut"]
        assert [line["log_level"] for line in cuts] == ["warning"] * warnings
    shop.assert_delivered_once()


async def test_outage_without_a_later_delivery_is_reported_and_notes_nothing():
    shop = Deploys("w", "w")

    with pytest.raises(Undelivered):
        await shop.run()

    assert not shop.positions.written


async def test_failed_write_at_the_stop_only_repeats_events():
    shop = Deploys("wa", "w")
    with capture_logs() as logs, pytest.raises(Undelivered):
        async with shop.running():
            shop.positions.failing = SinkUnavailable()
    shop.positions.failing = None
    shop.sink.failing.clear()

    await shop.run()

    assert (shop.numbers("w"), shop.numbers("a")) == ([0, 2], [1, 1])
    assert "events_not_carried_over" in str(logs)


async def test_crash_repeats_only_what_followed_the_last_graceful_stop():
    shop = Deploys("wa")
    await shop.run()
    shop.commit("a")
    async with shop.running() as task:
        task.cancel()
    shop.sink.failing.clear()

    await shop.run()

    assert (shop.numbers("w"), shop.numbers("a")) == ([0], [1, 2, 2])


@pytest.mark.parametrize("reason", [Paused(), SinkUnavailable("it yields")])
async def test_session_that_drains_for_another_reason_repeats_nothing(reason):
    shop = Deploys("wa", "a")
    with pytest.raises(type(reason)):
        async with shop.running():
            shop.relay.stop(grace_s=10, reason=reason)
    shop.sink.failing.clear()

    await shop.run()

    shop.assert_delivered_once()


async def test_note_of_another_scope_is_ignored():
    shop = Deploys("wa")
    await shop.run()
    shop.sink.failing.clear()

    await shop.run(scope="elsewhere")

    assert (shop.numbers("w"), shop.numbers("a")) == ([0], [1, 1])


async def test_dropped_transaction_becomes_the_last_one_of_the_position():
    """Or a slot that regresses would seem to send events that were never seen."""
    shop = Deploys("w", "a", "a")
    await shop.run()
    shop.sink.failing.clear()

    await shop.run(batch_bytes=1)

    shop.assert_delivered_once()
    assert shop.position.last_transaction.end_lsn == 3000 + COMMIT_SIZE


async def test_rejected_event_is_parked_before_a_note_covers_it():
    shop = Deploys("wp", policy="park")

    async def withdraw(waiting, rejected):
        await asyncio.sleep(101)
        shop.sink.rejection_handler.reject(rejected, "too large")
        raise Withdrawn(events=[waiting])

    async def publish(batch):
        return withdraw(*batch.events)

    shop.sink.publish = publish
    await shop.run()

    assert shop.position.delivery_note.until == at(1000, 1)
    assert shop.parked() == ["id-1"]


async def test_dropped_events_take_no_room_in_the_window():
    shop, sizes = Deploys(*["w" + "a" * 20] * 3), {"window_bytes": 9000}
    await shop.run(batch_bytes=1000)
    shop.commit("b")

    await shop.run(batch_bytes=5000, **sizes)

    assert shop.numbers("b") == [63]


@pytest.mark.parametrize("names", ["nothing", "rebuilt events"])
async def test_batch_with_an_unknown_outcome_ends_the_note(names):
    shop = Deploys("w", "a", "b", "a")
    publish = shop.sink.publish

    async def withdraw(events):
        await asyncio.sleep(101)
        rebuilt = [event._replace(headers=[]) for event in events]
        raise Withdrawn(events=None if names == "nothing" else rebuilt)

    async def lose_b(batch):
        is_b = batch.events[0].key == b"b"
        return withdraw(batch.events) if is_b else await publish(batch)

    shop.sink.publish = lose_b
    await shop.run(batch_bytes=1)
    shop.sink.publish = publish
    shop.sink.failing.clear()
    await shop.run()

    assert [shop.numbers(key) for key in "wab"] == [[0], [1, 3, 3], [2]]


async def test_event_that_was_parked_and_retried_meanwhile_is_not_repeated():
    shop = Deploys("w", "p", "p", policy="park")
    shop.sink.failing["id-1"] = RecordRefused("too large")
    await shop.run()
    del shop.sink.failing["id-1"]
    await shop.ask("retry")
    await shop.run()
    shop.sink.failing.clear()

    await shop.run()

    shop.assert_delivered_once()


@pytest.mark.parametrize("discards", [False, True])
async def test_waiting_event_is_parked_or_discarded_at_the_next_start(discards):
    shop = Deploys("wa", "wa")
    shop.sink.failing = {"id-0": SinkUnavailable()}
    await shop.run()
    await shop.ask("park", at(1000))
    if discards:
        await shop.ask("discard", at(1000))

    await shop.run()

    assert (shop.numbers("w"), shop.numbers("a")) == ([2] * discards, [1, 3])
    assert shop.parked() == ([] if discards else ["id-0", "id-2"])
    assert not shop.log.requests
    assert shop.stream.confirmed == 2000 + COMMIT_SIZE


@pytest.mark.parametrize("seed", range(25))
async def test_random_restarts_lose_nothing_and_only_crashes_repeat(seed):
    rng, shop = random.Random(seed), Deploys()  # noqa: S311
    may_crash, shop.sink.delay_s = seed % 2, 0.7
    for _ in range(8):
        shop.commit(*("".join(rng.choices("abvw", k=rng.randint(1, 9))) for _ in "123"))
        waiting = rng.sample([b"v", b"w"], rng.randint(0, 2))
        shop.sink.failing = dict.fromkeys(waiting, SinkUnavailable())
        sizes = {
            "batch_bytes": rng.choice([1, 1000, 1 << 20]),
            "window_bytes": rng.choice([3000, 1 << 20]),
        }
        with suppress(Undelivered):
            async with shop.running(rng.choice([0.1, 2, 60]), **sizes) as task:
                if may_crash and rng.random() < 0.3:
                    task.cancel()
    shop.sink.failing.clear()

    await shop.run(1000)

    if may_crash:
        shop.sink.events = [*{one.event_id: one for one in shop.sink.events}.values()]
    shop.assert_delivered_once()


def test_scope_changes_with_the_history_the_source_and_the_destination():
    position = stored_position()
    here = Destination.of("address", "route")

    def scope(position=position, history="1", publication="p", destination=here):
        source = SimpleNamespace(publication=publication)
        config = SimpleNamespace(source=source, destination=destination)
        return delivered_before(position, config, history).scope

    others = [
        scope(history="2"),
        scope(publication="q"),
        scope(destination=Destination.of("other", "route")),
        scope(destination=Destination.of("address", "other")),
        scope(replace(position, epoch=1)),
        scope(position.with_identity(tables=(TableIdentity("outbox", 5, 0),))),
        scope(position.with_identity(plugin="wal2json")),
        scope(position.with_identity(slot="other")),
    ]

    assert scope() == scope(replace(position, term=9))
    assert scope() not in others
