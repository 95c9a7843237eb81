"""run() gives Pub/Sub what it gives the other brokers.

The seeded histories add kills, pauses and outages. An interceptor on the consumer's
client records its requests, and gives the answers of Google that the fake lacks.
"""

import asyncio
import logging
import threading
import time
from collections import defaultdict
from contextlib import asynccontextmanager

import grpc
import pytest
from psycopg_pool import ConnectionPool

from cdc.local.pubsub import topic_path
from tests.services.kafka_consumers import EFFECTS, TABLES, apply
from tests.services.queues import PubSub, consuming, key_of
from tests.waiting import eventually
from walferry import Inbox, TransientError, UsageError
from walferry.inbox import PubSubSubscription

pytestmark = [pytest.mark.postgres, pytest.mark.pubsub]
both_forms = pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])


class Failed(grpc.RpcError):
    """A call that Google has answered with an error."""

    def __init__(self, code):
        self.code, self.details = lambda: code, lambda: code.name
        self.trailing_metadata = self.initial_metadata = tuple
        self.cancelled, self.exception = lambda: False, lambda: self

    def add_done_callback(self, callback):
        callback(self)

    def result(self):
        raise self


class Requests(grpc.UnaryUnaryClientInterceptor):
    """``errors`` has the status code with which a method fails, by its name."""

    def __init__(self):
        self.sent, self.errors, self.pulls = defaultdict(list), {}, []

    def intercept_unary_unary(self, continuation, client_call_details, request):
        method = client_call_details.method.rpartition("/")[2]
        self.sent[method].append(request)
        if code := self.errors.get(method):
            return Failed(code)
        call = continuation(client_call_details, request)
        self.pulls += [call] * (method == "Pull")
        return call

    def delivered(self):
        """Return the messages of all replies so far."""
        replies = (one for one in [*self.pulls] if one.done() and not one.cancelled())
        return [
            message
            for one in replies
            if one.code() is grpc.StatusCode.OK
            for message in one.result().received_messages
        ]

    def renewals(self):
        """Return the event ids in each request that has extended a deadline."""
        sent = [
            one for one in self.sent["ModifyAckDeadline"] if one.ack_deadline_seconds
        ]
        ids = {one.ack_id: one.message.attributes["id"] for one in self.delivered()}
        return [{ids[ack_id] for ack_id in one.ack_ids} for one in sent]

    def acknowledged(self):
        return [ack_id for one in self.sent["Acknowledge"] for ack_id in one.ack_ids]


class Shop:
    def __init__(self, database, server, name, is_async):
        self.database, self.is_async = database, is_async
        self.server, self.name = server, name
        self.inbox, self.requests = Inbox("billing"), Requests()

    def subscribe(self, **fields):
        self.queue = PubSub(self.server, self.name, **fields)
        self.queue.interceptors.append(self.requests)
        return self.queue

    def running(self, handler=apply, inbox=None, **options):
        arguments = inbox or self.inbox, self.queue, self.database.dsn, handler
        return consuming(*arguments, is_async=self.is_async, **options)

    async def effects(self, count):
        async def are_enough():
            effects = await self.database.value(EFFECTS)
            return len(effects) >= count and effects

        return await eventually(are_enough, 60)

    @asynccontextmanager
    async def hanging(self, *names, **options):
        """Run an instance whose handlers hang on these events until the block ends."""
        hung, may_end = set(), threading.Event()

        def handler(connection, event):
            if event.id in names:
                hung.add(event.id)
                may_end.wait(120)
            return apply(connection, event)

        async with self.running(handler, **options):
            try:
                await eventually(lambda: hung == {*names}, 60)
                yield
            finally:
                may_end.set()

    def waits_for(self, text):
        return eventually(lambda: text in (self.inbox.status().error or ""), 60)

    def consumes(self, inbox=None):
        status = (inbox or self.inbox).status
        return eventually(lambda: status().state == "consuming", 60)


@pytest.fixture
def is_async():
    return False


@pytest.fixture
async def shop(database, pubsub, topic, is_async):
    await database.execute(TABLES)
    shop = Shop(database, pubsub, topic, is_async)
    yield shop
    shop.queue.delete()


@pytest.fixture
def soon_stuck(monkeypatch):
    monkeypatch.setattr("walferry.inbox.brokers.pubsub.leases._STUCK_S", 2.0)


def failing_while(is_failing):
    def handler(connection, event):
        if is_failing(event):
            raise TransientError
        return apply(connection, event)

    return handler


def by_key(names):
    return sorted(names, key=key_of)


@both_forms
async def test_two_instances_apply_each_event_once_and_in_its_key_s_order(shop, caplog):
    names = [f"{'abcdefgh'[n % 8]}{n}" for n in range(120)]
    shop.subscribe().send(*names, "a0")
    other = Inbox("billing")

    async with shop.running(batch_size=10), shop.running(inbox=other, concurrency=4):
        assert by_key(await shop.effects(120)) == by_key(names)
        await eventually(lambda: len(shop.requests.acknowledged()) == 121)

    assert shop.inbox.status().duplicates + other.status().duplicates == 1
    assert caplog.text == ""


@both_forms
async def test_stop_gives_the_unfinished_messages_back_at_once(shop):
    shop.subscribe(ack_deadline_seconds=600).send("a1", "a2", "a3", "b1")
    successor = Inbox("billing")

    async with shop.running(failing_while(lambda event: event.id == "a2")):
        await shop.waits_for("Transient")
    async with shop.running(inbox=successor):
        assert by_key(await shop.effects(4)) == ["a1", "a2", "a3", "b1"]

    assert successor.status().duplicates == 0  # what was finished was acknowledged
    assert "walferry-pubsub" not in {one.name for one in threading.enumerate()}


async def test_stop_cancels_a_pull_that_gets_no_answer(shop, proxy):
    queue, line = shop.subscribe(), await proxy("127.0.0.1", shop.server.port)
    queue.address, stop = line.address, threading.Event()

    async with shop.running(stop=stop) as task:
        await shop.consumes()
        line.stall()
        stop.set()
        await task

        assert shop.requests.pulls[-1].cancelled()


async def test_message_stays_with_a_handler_that_outlasts_the_ack_deadline(shop):
    queue, may_end = shop.subscribe(ack_deadline_seconds=10), threading.Event()
    queue.send("a1")

    def handler(connection, event):
        may_end.wait(60)
        return apply(connection, event)

    async with shop.running(handler):
        await eventually(shop.requests.delivered)
        until = time.monotonic() + 12
        try:
            while time.monotonic() < until:
                assert len(shop.requests.delivered()) == 1
                await asyncio.sleep(0.2)
        finally:
            may_end.set()
        assert await shop.effects(1) == ["a1"]


@pytest.mark.usefixtures("soon_stuck")
@pytest.mark.parametrize(
    ("waiting", "kept"),
    [("b1", {"a1"}), pytest.param("a2", {"a1", "a2"}, marks=pytest.mark.slow)],
)
async def test_stuck_consumer_renews_only_the_key_of_its_hung_handler(
    shop, waiting, kept
):
    queue = shop.subscribe(ack_deadline_seconds=10, enable_message_ordering=False)
    queue.options["allow_unordered"] = True  # or the fake delivers one message per key
    queue.send("a1")

    async with shop.hanging("a1"):
        queue.send(waiting)
        await eventually(lambda: len(shop.requests.delivered()) == 2)
        before = len(shop.requests.renewals())

        await eventually(lambda: kept in shop.requests.renewals()[before:], 30)


@pytest.mark.slow
@pytest.mark.usefixtures("soon_stuck")
@pytest.mark.parametrize(
    ("hung", "options"), [(["a1"], {}), (["a1", "b1"], {"concurrency": 2})]
)
async def test_other_instance_gets_all_keys_but_those_of_the_hung_handlers(
    shop, hung, options
):
    """A hung event would stop that instance too, because its id is locked."""
    queue, others = shop.subscribe(ack_deadline_seconds=10), [*"cdefghij"]
    queue.send(*hung)

    async with shop.hanging(*hung, **options):
        queue.send("a2", *others)
        await eventually(lambda: len(shop.requests.delivered()) > len(hung))
        async with shop.running(inbox=Inbox("billing")):
            assert sorted(await shop.effects(len(others))) == others
            queue.send("z")
            assert (await shop.effects(len(others) + 1))[-1] == "z"
    async with shop.running():
        everything = sorted([*hung, "a2", *others, "z"])
        assert by_key(await shop.effects(len(everything))) == everything


@pytest.mark.slow
@pytest.mark.usefixtures("soon_stuck")
async def test_slow_consumer_keeps_the_messages_that_wait_for_their_turn(shop):
    names = [*"abcdefghijklmnopqrstuvwxyz"]
    shop.subscribe(ack_deadline_seconds=10).send(*names)

    def handler(connection, event):
        time.sleep(0.6)
        return apply(connection, event)

    async with shop.running(handler):
        await shop.effects(len(names))

    assert len(shop.requests.delivered()) == len(names)


async def test_stalled_consumer_holds_a_bounded_number_of_bytes(shop):
    """The loop alone would take 500 messages that wait behind a stalled one."""
    queue, broken = shop.subscribe(enable_message_ordering=False), [True]
    queue.options["allow_unordered"] = True  # or the fake delivers one message per key
    queue.send(*(f"a{n}" for n in range(60)), value=bytes(1 << 20))

    async with shop.running(failing_while(lambda _: broken), concurrency=2):
        await eventually(lambda: shop.requests.sent["ModifyAckDeadline"], 60)
        assert 16 <= len(shop.requests.delivered()) <= 20
        broken.clear()

        assert len(await shop.effects(60)) == 60


async def test_acks_of_a_key_are_in_order_although_an_ignored_event_finishes_first(
    shop,
):
    queue, broken = shop.subscribe(enable_message_ordering=False), [True]
    queue.options["allow_unordered"] = True  # or the fake delivers one message per key
    queue.send("a1")

    async with shop.running(failing_while(lambda _: broken), concurrency=2):
        await shop.waits_for("Transient")
        queue.send("a2", kind="Viewed")
        await eventually(lambda: shop.inbox.status().skipped == 1)
        queue.send("b1", kind="Viewed")
        await eventually(shop.requests.acknowledged)
        broken.clear()
        await eventually(lambda: len(shop.requests.acknowledged()) == 3, 60)

    ids = {
        one.ack_id: one.message.attributes["id"] for one in shop.requests.delivered()
    }
    assert [ids[one] for one in shop.requests.acknowledged()] == ["b1", "a1", "a2"]


async def test_failed_ack_is_sent_again(shop):
    shop.subscribe(ack_deadline_seconds=600).send("a1")
    shop.requests.errors["Acknowledge"] = grpc.StatusCode.UNAVAILABLE

    async with shop.running():
        await shop.waits_for("UNAVAILABLE")
        shop.queue.send("a2")
        shop.requests.errors.clear()

        assert await shop.effects(2) == ["a1", "a2"]
        await shop.consumes()


async def test_expired_ack_id_and_idle_pull_are_no_errors(shop, caplog):
    """An exactly-once subscription rejects the former."""
    queue, sent = shop.subscribe(), shop.requests.sent
    shop.requests.errors["Acknowledge"] = grpc.StatusCode.INVALID_ARGUMENT
    queue.send("a1")

    async with shop.running():
        await eventually(lambda: sent["Acknowledge"])
        shop.requests.errors["Pull"] = grpc.StatusCode.DEADLINE_EXCEEDED
        count = len(sent["Pull"])
        await eventually(lambda: len(sent["Pull"]) > count + 1)
        del shop.requests.errors["Pull"]
        queue.send("b1")

        assert await shop.effects(2) == ["a1", "b1"]
    assert caplog.text == ""


@pytest.mark.parametrize("method", ["GetSubscription", "Pull"])
async def test_missing_role_is_named_until_it_is_granted(shop, method):
    shop.subscribe().send("a1")
    shop.requests.errors[method] = grpc.StatusCode.PERMISSION_DENIED

    async with shop.running():
        await shop.waits_for("roles/pubsub.viewer")
        status = shop.inbox.status()
        assert (status.state, status.applied) == ("waiting", 0)
        assert "roles/pubsub.subscriber" in status.reason
        shop.requests.errors.clear()

        assert await shop.effects(1) == ["a1"]
        await shop.consumes()


@both_forms
async def test_subscription_without_ordering_is_rejected_unless_allowed(shop):
    queue = shop.subscribe(enable_message_ordering=False)
    queue.send("a1")

    with pytest.raises(UsageError, match="allow_unordered=True"):
        async with shop.running() as task:
            await asyncio.wait([task], timeout=30)
    assert not shop.requests.sent["Pull"]

    queue.options["allow_unordered"] = True
    async with shop.running():
        assert await shop.effects(1) == ["a1"]


async def test_dead_letter_topic_is_rejected_until_it_is_removed(shop, topic):
    shop.server.subscribe(f"{topic}-dead", f"{topic}-dead")
    policy = {"dead_letter_topic": topic_path(f"{topic}-dead")}
    queue = shop.subscribe(dead_letter_policy=policy | {"max_delivery_attempts": 100})

    with pytest.raises(UsageError, match=f"update {queue.path} --clear-dead-letter"):
        async with shop.running() as task:
            await asyncio.wait([task], timeout=30)

    with shop.server.subscriber() as client:  # the request of that command
        mask = {"paths": ["dead_letter_policy"]}
        client.update_subscription(subscription={"name": queue.path}, update_mask=mask)
    queue.send("a1")
    async with shop.running():
        assert await shop.effects(1) == ["a1"]


async def test_expiry_only_warns(shop, caplog):
    shop.subscribe(expiration_policy={"ttl": {"seconds": 86400 * 2}}).send("a1")

    async with shop.running():
        assert await shop.effects(1) == ["a1"]

    [warning] = [one for one in caplog.records if one.levelno >= logging.WARNING]
    assert "--expiration-period=never" in warning.message


# The emulator leaves the pull of a deleted subscription open for its whole minute.
@pytest.mark.parametrize("pubsub", ["fake"], indirect=True)
async def test_deleted_subscription_is_awaited_and_its_replacement_is_checked(shop):
    queue = shop.subscribe()

    async with shop.running():
        await shop.consumes()
        queue.delete()
        await shop.waits_for("cdc audit --inbox")
        shop.subscribe(enable_message_ordering=False).send("a1")
        await shop.waits_for("allow_unordered")
        queue.delete()
        shop.subscribe().send("a2")

        assert await shop.effects(1) == ["a2"]
        await shop.consumes()


async def test_exhausted_quota_for_lookups_stops_only_the_first_check(
    shop, monkeypatch
):
    monkeypatch.setattr("walferry.inbox.brokers.pubsub.leases._CHECK_EVERY_S", 0.1)
    queue, errors, sent = shop.subscribe(), shop.requests.errors, shop.requests.sent
    errors["GetSubscription"] = grpc.StatusCode.RESOURCE_EXHAUSTED

    async with shop.running():
        await shop.waits_for("RESOURCE_EXHAUSTED")
        assert not sent["Pull"]
        errors.clear()
        await shop.consumes()
        errors["GetSubscription"] = grpc.StatusCode.RESOURCE_EXHAUSTED
        count = len(sent["GetSubscription"])
        await eventually(lambda: len(sent["GetSubscription"]) > count + 1)
        queue.send("a1", "a2", "a3", "a4", "a5", "a6")  # more than open pulls can get

        assert len(await shop.effects(6)) == 6
        assert shop.inbox.status().state == "consuming"


@pytest.mark.slow
@pytest.mark.parametrize("pubsub", ["fake"], indirect=True)
async def test_replaced_subscription_is_not_read_before_the_quota_allows_a_check(shop):
    queue, errors, sent = shop.subscribe(), shop.requests.errors, shop.requests.sent

    async with shop.running():
        await shop.consumes()
        queue.delete()
        await shop.waits_for("does not exist")
        errors["GetSubscription"] = grpc.StatusCode.RESOURCE_EXHAUSTED
        shop.subscribe(enable_message_ordering=False).send("a1")
        count = len(sent["GetSubscription"])
        await eventually(lambda: len(sent["GetSubscription"]) > count + 1)
        errors.clear()
        await shop.waits_for("allow_unordered")

    assert not shop.requests.delivered()


async def test_backlog_of_a_deleted_topic_is_applied_before_the_consumer_waits(shop):
    shop.subscribe().send("a1", "a2")
    with shop.server.publisher() as client:
        client.delete_topic(topic=topic_path(shop.name))

    async with shop.running():
        assert await shop.effects(2) == ["a1", "a2"]
        await shop.waits_for("was deleted")


async def test_call_that_cannot_work_is_rejected_before_any_request(shop):
    pool, path = ConnectionPool(shop.database.dsn, open=False), shop.subscribe().path
    with shop.server.subscriber() as client, shop.server.publisher() as publisher:
        mistakes = [
            ("subscription_path", PubSubSubscription(client, shop.name)),
            ("subscription_path", PubSubSubscription(client, topic_path(shop.name))),
            ("SubscriberClient", PubSubSubscription(publisher, path)),
            ("PubSubSubscription", client),
        ]
        for remedy, source in mistakes:
            with pytest.raises(UsageError, match=remedy):
                await asyncio.to_thread(shop.inbox.run, source, pool, apply)


@pytest.mark.usefixtures("soon_stuck")
async def test_consumer_that_hangs_in_a_retry_keeps_the_next_event_of_its_key(shop):
    """Another instance would wait for the lock on the stored event, and stop too."""
    queue = shop.subscribe(ack_deadline_seconds=10)
    tries, may_end = [], threading.Event()
    queue.send("a1")

    def handler(connection, event):
        tries.append(event.id)
        if len(tries) == 1:
            raise KeyError(event.id)
        may_end.wait(120)
        return apply(connection, event)

    async with shop.running(handler):
        try:
            await eventually(lambda: tries == ["a1", "a1"], 60)
            queue.send("a2")
            await eventually(lambda: len(shop.requests.delivered()) == 2)
            await eventually(lambda: shop.requests.renewals().count({"a2"}) > 1, 20)
        finally:
            may_end.set()
