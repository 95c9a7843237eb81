"""What arrives in Pub/Sub, and what happens when it fails."""

import asyncio

import pytest

from cdc.errors import RecordRefused, SinkUnavailable, StreamLost
from cdc.local.pubsub import topic_path
from cdc.outbox.event import batch_of
from cdc.sinks.pubsub import subscriptions
from tests.integration.sinks.aws.events import deliver, event
from tests.integration.sinks.pubsub.sinks import pubsub_sink
from tests.servers.pubsub import LOST
from tests.waiting import eventually

pytestmark = pytest.mark.pubsub

AWKWARD = [
    event(None, None),
    event(b"", b""),
    event(b"\xff\0", bytes(range(256))),
    event("a b é".encode() * 500, "<é&😀>\r\n".encode()),
    event(headers=[(f"h{number}", b"1") for number in range(300)]),
    event(headers=[("goog-x", b"1"), ("n" * 257, b"1"), ("none", None), ("e", b"")]),
    event(headers=[("baggage", "é=%&".encode() * 2000), ("two", b"1"), ("two", b"2")]),
    event(value=b"x" * 9_990_000),
]


def contents(items):
    return {(got.topic, got.key, got.value, frozenset(got.headers)) for got in items}


def ids(events):
    return [one.event_id for one in events]


async def test_any_event_arrives_whole(gateway, reader, topic):
    async with pubsub_sink(topic) as sink:
        await deliver(sink, *AWKWARD)

    assert contents(await reader.messages()) == contents(AWKWARD)
    assert gateway.published


async def test_a_request_has_the_waiting_events_of_one_key(gateway, reader, topic):
    events = [event(b"%d" % (at % 2), topic=f"t{at % 3}") for at in range(60)]

    async with pubsub_sink(topic) as sink:
        await deliver(sink, *events)

    assert [*map(len, gateway.published)] == [30, 30]
    for key in b"0", b"1":
        arrived = [got.id for got in await reader.messages() if got.key == key]
        assert arrived == ids(one for one in events if one.key == key)
    assert {one.ordering_key for one in reader.raw} == {"0", "1"}


@pytest.mark.usefixtures("reader")
@pytest.mark.parametrize(
    ("count", "size", "requests"), [(1200, 1, [1000, 200]), (5, 400_000, [2, 2, 1])]
)
async def test_requests_stay_within_limits(gateway, topic, count, size, requests):
    async with pubsub_sink(topic) as sink:
        await deliver(sink, *(event(value=b"x" * size) for _ in range(count)))

    assert [*map(len, gateway.published)] == requests


async def test_failures_that_blame_no_event_keep_the_order(gateway, reader, topic):
    events = [event() for _ in range(10)]
    gateway.faults.extend(
        [LOST, "RESOURCE_EXHAUSTED", None, "INTERNAL", "DEADLINE_EXCEEDED", "NOT_FOUND"]
    )

    async with pubsub_sink(topic, max_attempts=1) as sink:
        await deliver(sink, *events)

    assert not gateway.faults
    assert [*dict.fromkeys(await reader.ids())] == ids(events)


async def test_an_oversized_event_is_rejected_after_those_before_it(
    gateway, reader, topic
):
    events = [event(), event(), event(value=b"x" * 10_000_000), event()]

    async with pubsub_sink(topic) as sink:
        with pytest.raises(RecordRefused) as caught:
            await deliver(sink, *events)

    assert caught.value.event_id == events[2].event_id
    assert await reader.ids() == ids(events[:2])
    assert len(gateway.published) == 1


async def test_an_invalid_event_is_found_by_halving_its_request(gateway, reader, topic):
    events = [event(value=b"poison" if at == 25 else b"{}") for at in range(40)]
    gateway.reject = lambda _, request: b"poison" in request and "INVALID_ARGUMENT"

    async with pubsub_sink(topic) as sink:
        await sink.publish(batch_of(events))
        [trouble] = await eventually(lambda: sink.troubles)

    assert events[25].event_id in trouble
    assert await reader.ids() == ids(events[:25])
    assert len(gateway.published) <= 3


@pytest.mark.usefixtures("gateway")
@pytest.mark.parametrize("exists", [True, False])
async def test_events_wait_alone_until_their_topic_has_a_subscription(
    pubsub, new_reader, topic, exists
):
    if exists:
        with pubsub.publisher() as publisher:
            publisher.create_topic(name=topic_path(f"{topic}-late"))
    other, late = new_reader(f"{topic}-other"), event(topic="late")

    async with pubsub_sink(topic + "-{topic}") as sink:
        delivery = await sink.publish(batch_of([late]))
        await deliver(sink, event(topic="other"))
        [trouble] = await eventually(lambda: sink.troubles)
        assert ("no subscription" if exists else "does not exist") in trouble
        assert "cdc init --queue" in trouble.remedy
        reader = new_reader(f"{topic}-late")
        await asyncio.wait_for(delivery, 30)

    assert await reader.ids() == [late.event_id]
    assert len(await other.ids()) == 1


@pytest.mark.parametrize("how", ["deleted", "detached", "topic created again"])
async def test_events_wait_once_the_last_subscription_is_gone(
    pubsub, gateway, reader, topic, monkeypatch, how
):
    if pubsub.is_emulator and how == "detached":
        pytest.skip("Google's emulator cannot detach a subscription")
    monkeypatch.setattr(subscriptions, "RECHECK_S", 0)
    async with pubsub_sink(topic) as sink:
        await deliver(sink, event())
        with pubsub.publisher() as publisher, pubsub.subscriber() as subscriber:
            if how == "deleted":
                subscriber.delete_subscription(subscription=reader.path)
            elif how == "detached":
                found = subscriber.get_subscription(subscription=reader.path)
                found.detached = True  # the fake's own method does not set this
                subscriber.delete_subscription(subscription=reader.path)
                subscriber.create_subscription(found)
            else:
                publisher.delete_topic(topic=topic_path(topic))
                publisher.create_topic(name=topic_path(topic))
        await sink.publish(batch_of([event()]))

        assert "no subscription" in (await eventually(lambda: sink.troubles))[0]
    assert len(gateway.published) == 1


def exhausted_except(*methods):
    return lambda name, _: name not in {"Publish", *methods} and "RESOURCE_EXHAUSTED"


async def test_an_exhausted_quota_for_lookups_stops_only_a_topic_without_an_answer(
    gateway, new_reader, topic, monkeypatch
):
    monkeypatch.setattr(subscriptions, "RECHECK_S", 0)
    known, unknown = new_reader(f"{topic}-known"), new_reader(f"{topic}-unknown")
    events = [event(topic="known") for _ in range(3)]

    async with pubsub_sink(topic + "-{topic}") as sink:
        await deliver(sink, events[0])
        gateway.reject = lambda _method, _request: "UNAVAILABLE"  # that is no answer
        delivery = await sink.publish(batch_of([events[1]]))
        await eventually(lambda: sink.troubles)
        gateway.reject = exhausted_except()
        await asyncio.wait_for(delivery, 30)
        await deliver(sink, events[2])
        await sink.publish(batch_of([event(topic="unknown")]))
        await eventually(lambda: any("-unknown" in one for one in sink.troubles))

    assert (await known.ids(), await unknown.ids()) == (ids(events), [])


@pytest.mark.parametrize("next_answer", ["RESOURCE_EXHAUSTED", "UNAVAILABLE"])
async def test_an_empty_list_of_subscriptions_outlasts_an_exhausted_quota(
    pubsub, gateway, new_reader, topic, monkeypatch, next_answer
):
    monkeypatch.setattr(subscriptions, "RECHECK_S", 0)
    reader, waiting = new_reader(topic), event()

    async with pubsub_sink(topic) as sink:
        await deliver(sink, event())
        gateway.reject = lambda method, _request: method == "GetTopic" and next_answer
        with pubsub.subscriber() as subscriber:
            subscriber.delete_subscription(subscription=reader.path)
        delivery = await sink.publish(batch_of([waiting]))
        assert "no subscription" in (await eventually(lambda: sink.troubles))[0]
        gateway.reject, calls = exhausted_except(), len(gateway.calls)
        await eventually(lambda: delivery.done() or len(gateway.calls) > calls + 1)
        successor = new_reader(topic)
        gateway.reject = lambda _method, _request: None
        await asyncio.wait_for(delivery, 30)

    assert await successor.ids() == [waiting.event_id]


@pytest.mark.usefixtures("reader")
async def test_a_topic_that_was_missing_is_asked_about_again(pubsub, gateway, topic):
    async with pubsub_sink(topic) as sink:
        await deliver(sink, event())
        with pubsub.publisher() as publisher:
            publisher.delete_topic(topic=topic_path(topic))
            delivery = await sink.publish(batch_of([event()]))
            await eventually(lambda: sink.troubles)
            publisher.create_topic(name=topic_path(topic))

        await eventually(lambda: delivery.done() or "no subscr" in sink.troubles[0])
    assert len(gateway.published) == 1


@pytest.mark.usefixtures("reader")
async def test_events_wait_for_the_role_to_list_subscriptions(gateway, topic):
    gateway.reject = lambda method, _: method != "Publish" and "PERMISSION_DENIED"

    async with pubsub_sink(topic) as sink:
        delivery = await sink.publish(batch_of([event(b"%d" % n) for n in range(50)]))
        [trouble] = await eventually(lambda: sink.troubles)
        assert "roles/pubsub.viewer" in trouble.remedy
        assert not gateway.published

        # A subscription of another project stays unreadable.
        gateway.reject = lambda name, _: (
            name == "GetSubscription" and "PERMISSION_DENIED"
        )
        await asyncio.wait_for(delivery, 30)

    assert sum(name == "ListTopicSubscriptions" for name, _ in gateway.calls) < 25


@pytest.mark.usefixtures("reader")
async def test_a_relay_that_loses_its_lock_during_a_lookup_sends_nothing(
    gateway, topic
):
    def require_lock():
        if any(name == "GetSubscription" for name, _ in gateway.calls):
            raise StreamLost

    async with pubsub_sink(topic) as sink:
        sink.before_send = require_lock
        with pytest.raises(StreamLost):
            await deliver(sink, event())

    assert not gateway.published


async def test_a_silent_endpoint_fails_the_connection(pubsub, proxy, monkeypatch):
    way = await proxy("127.0.0.1", pubsub.port)
    way.stall()
    monkeypatch.setenv("PUBSUB_EMULATOR_HOST", way.address)

    with pytest.raises(SinkUnavailable, match="DEADLINE_EXCEEDED"):
        await pubsub_sink("orders", timeout_s=0.2).__aenter__()


@pytest.mark.slow
async def test_a_dead_connection_is_replaced(pubsub, proxy, reader, topic, monkeypatch):
    way = await proxy("127.0.0.1", pubsub.port)
    monkeypatch.setenv("PUBSUB_EMULATOR_HOST", way.address)
    events = [event(), event()]

    async with pubsub_sink(topic) as sink:
        await deliver(sink, events[0])
        way.strand()
        await deliver(sink, events[1])

    assert await reader.ids() == ids(events)
