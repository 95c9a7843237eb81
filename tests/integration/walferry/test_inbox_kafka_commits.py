"""An application's own commit skips no event, and a backlog is downloaded once."""

import asyncio
import threading

import pytest
from aiokafka import ConsumerRebalanceListener
from confluent_kafka import KafkaException

from tests.integration.walferry.test_inbox_run import (  # noqa: F401 - a fixture
    failing_on,
    shop,
)
from tests.services.kafka_consumers import EFFECTS, apply, send
from tests.waiting import eventually
from walferry import UsageError

# ruff: noqa: F811 - fixtures
pytestmark = [pytest.mark.postgres, pytest.mark.kafka]
only_confluent = pytest.mark.parametrize("shop", ["confluent-kafka"], indirect=True)


class Committer(ConsumerRebalanceListener):
    def __init__(self, consumer):
        self.consumer, self.commits = consumer, 0

    async def on_partitions_revoked(self, revoked):
        await self.consumer.commit()
        self.commits += bool(revoked)

    async def on_partitions_assigned(self, assigned):
        pass


@pytest.mark.parametrize("shop", ["aiokafka"], indirect=True)
@pytest.mark.parametrize("options", [{}, {"batch_size": 9}, {"concurrency": 2}])
async def test_listener_s_commit_passes_no_unfinished_record(shop, topics, options):
    await topics.create(shop.topic, partitions=1)
    await shop.send("a1", "a2", "a3")
    consumer = shop.consumer()
    consumer.subscribe([shop.topic], listener=(listener := Committer(consumer)))

    async with shop.running(failing_on("a2"), consumer, **options):
        await shop.applies("a1")
        await eventually(lambda: "Transient" in (shop.inbox.status().error or ""))
        async with shop.consumer():  # joins the group
            await eventually(lambda: listener.commits)

    assert await shop.committed() == 1


@only_confluent
async def test_consumer_that_stores_offsets_is_refused(shop):
    consumer = shop.consumer(enable_auto_offset_store=True)

    with pytest.raises(UsageError, match="confluent_settings"):
        async with shop.running(apply, consumer):
            pass


@only_confluent
async def test_advised_setting_leaves_another_commit_nothing_to_send(shop, topics):
    await topics.create(shop.topic, partitions=1)
    await shop.send("a1", "a2")
    consumer = shop.consumer()

    async with shop.running(failing_on("a1"), consumer, concurrency=2):
        await eventually(lambda: "Transient" in (shop.inbox.status().error or ""))
        with pytest.raises(KafkaException, match="_NO_OFFSET"):
            await asyncio.to_thread(consumer.commit, asynchronous=False)

    assert not await shop.committed()


class WithoutStoreOffsets:
    def __init__(self, consumer):
        self._consumer = consumer

    def __getattr__(self, name):
        if name == "store_offsets":
            raise AttributeError(name)
        return getattr(self._consumer, name)


@only_confluent
async def test_wrapper_of_a_consumer_need_not_forward_store_offsets(shop, topics):
    await topics.create(shop.topic, partitions=1)
    await shop.send("a1")

    async with shop.running(apply, WithoutStoreOffsets(shop.consumer())):
        await shop.applies("a1")

    assert await shop.committed() == 1


class CountsResumes:
    """Each pause discards what librdkafka has prefetched, and a resume fetches it."""

    def __init__(self, consumer):
        self._consumer, self.is_paused, self.resumes = consumer, False, 0

    def __getattr__(self, name):
        return getattr(self._consumer, name)

    def pause(self, partitions):
        self.is_paused = True
        self._consumer.pause(partitions)

    def resume(self, partitions):
        self.is_paused = False
        self.resumes += 1
        self._consumer.resume(partitions)


@only_confluent
async def test_slow_handlers_do_not_resume_fetching_for_each_event(
    shop, topics, monkeypatch
):
    monkeypatch.setattr(
        "walferry.inbox.loop.loop._POLL_S", 0.002
    )  # fills its places sooner
    await topics.create(shop.topic, partitions=1)
    for number in range(1300):
        await send(shop.producer, shop.topic, f"a{number}")
    await shop.producer.flush()
    consumer, turns = CountsResumes(shop.consumer()), threading.Semaphore(0)

    def handler(connection, event):
        turns.acquire(timeout=60)
        return apply(connection, event)

    async def has_applied(count):
        return len(await shop.database.value(EFFECTS)) >= count

    async with shop.running(handler, consumer, concurrency=2):
        # It may pause once before the first event, while it compares its bookmarks.
        turns.release()
        await eventually(lambda: has_applied(1), 60)
        await eventually(lambda: consumer.is_paused, 60)
        assert consumer.resumes <= 1
        consumer.resumes = 0
        for count in range(2, 12):
            turns.release()
            await eventually(lambda count=count: has_applied(count))
        resumes = consumer.resumes
        turns.release(1300)
        await eventually(lambda: consumer.resumes, 60)

    assert resumes == 0
