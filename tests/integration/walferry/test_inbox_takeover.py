"""A new inbox name never overtakes the events that another has stored."""

import asyncio
import re
import shlex
from contextlib import ExitStack, closing

import pytest
from psycopg_pool import AsyncConnectionPool

from cdc.local import LocalSqs
from tests.servers.redis import redis_server
from tests.services.fake_group import PARTITIONS, Group, Member
from tests.services.kafka_consumers import EFFECTS, TABLES, apply
from tests.services.lost_commits import has_effects, operate
from tests.services.queues import Nats, PubSub, Rabbit, Redis, Sqs, consuming
from tests.waiting import eventually
from walferry import Inbox, Message, UsageError

pytestmark = pytest.mark.postgres
mark = pytest.mark
PARKED = 3
on_redis = mark.parametrize(
    "queue", [pytest.param("redis", marks=mark.redis)], indirect=True
)


@pytest.fixture(scope="session")
def rabbitmq_version():
    return ""


@pytest.fixture(scope="module")
def redis_url():
    with redis_server() as server:
        yield server.url


@pytest.fixture
def queue(request, topic, rabbitmq_version):  # noqa: ARG001 - for the fixture rabbitmq
    """A queue or group that every inbox name reads."""
    get = request.getfixturevalue
    with ExitStack() as stack:
        match request.param:
            case "redis":
                queue = Redis(get("redis_url"), topic)
                queue.group = "billing"
            case "nats":
                queue = Nats(get("nats_server").url, topic)
                queue.options["durable"] = "billing"
            case "rabbit":
                queue = Rabbit(get("rabbitmq").url, topic)
            case "pubsub":
                queue = PubSub(get("pubsub_fake"), topic)
            case _:
                server = stack.enter_context(LocalSqs())
                queue = Sqs(stack.enter_context(closing(server.client("sqs"))), topic)
        yield queue


@pytest.fixture
async def running(database, queue):
    """Runs an inbox, after billing has parked a1 and applied b1, and a2 has arrived."""

    def run(name):
        return consuming(Inbox(name), queue, database.dsn, is_async=False)

    await database.execute(TABLES)
    queue.send("a1", value=b"invalid")
    queue.send("b1")
    async with run("billing"):
        await has_effects(database, "b1")
        await eventually(
            lambda: database.value("SELECT count(*) FROM walferry_inbox_failed"), 60
        )
    queue.send("a2")
    return run


async def rejection(running):
    with pytest.raises(UsageError, match="stored events") as raised:
        async with running("invoicing") as task:
            await asyncio.wait([task], timeout=20)
    return str(raised.value)


async def discard_as_printed(database, error):
    listing, discard = re.findall(r"`walferry inbox (.*?)`", error)
    assert "a1" in await operate(database, *shlex.split(listing), code=PARKED)
    await operate(database, *shlex.split(discard.replace("ID", "a1")))


@mark.parametrize(
    "queue",
    [
        pytest.param("redis", marks=mark.redis),
        pytest.param("rabbit", marks=[mark.rabbitmq, mark.slow]),
        pytest.param("sqs", marks=[mark.aws, mark.slow]),
        pytest.param("pubsub", marks=[mark.pubsub, mark.slow]),
    ],
    indirect=True,
)
async def test_new_name_is_rejected_until_the_stored_events_are_gone(running, database):
    await database.execute(
        "INSERT INTO walferry_inbox VALUES ('invoicing', 'walferry-paused-until')"
    )
    error = await rejection(running)
    assert await database.value(EFFECTS) == ["b1"]

    await discard_as_printed(database, error)

    async with running("invoicing"):
        await has_effects(database, "b1", "a2")


@mark.slow
@mark.parametrize(
    "queue",
    [pytest.param("redis", marks=mark.redis), pytest.param("nats", marks=mark.nats)],
    indirect=True,
)
async def test_second_service_starts_with_a_group_of_its_own(running, database, queue):
    await rejection(running)

    if isinstance(queue, Nats):
        queue.options["durable"] = "other"
    else:
        queue.group = "other"

    async with running("invoicing"):
        await eventually(lambda: database.value("SELECT count(*) = 2 FROM effect"), 60)
    assert await database.value(EFFECTS) == ["b1", "b1"]


@on_redis
async def test_name_that_has_consumed_before_is_only_told(running, database, caplog):
    await database.execute("INSERT INTO walferry_inbox VALUES ('invoicing', 'c1')")

    async with running("invoicing"):
        await has_effects(database, "b1", "a2")

    assert caplog.text.count("still has stored events") == 1


async def test_kafka_group_is_rejected_also_after_a_reset_but_another_is_not(database):
    await database.execute(TABLES)
    group, topic = Group(), PARTITIONS[0][0]

    async def start(name, group, group_id=Member.group):
        member = Member(group, pool, PARTITIONS, name, has_bookkeeper=True)
        member.group = group_id
        await member.work()

    async with AsyncConnectionPool(database.dsn, min_size=1, open=False) as pool:
        group.send("b1")
        await start("billing", group)
        invalid = Message(topic=topic, value=b"invalid", headers=(("id", b"a1"),))
        await Inbox("billing").process(pool, invalid, apply)
        group.send("a2")
        group.commits = {one: (at, "") for one, (at, _) in group.commits.items()}

        with pytest.raises(UsageError, match="stored events") as raised:
            await start("invoicing", group)

        (own := Group()).send("c1")
        await start("reports", own, "reports")
        await discard_as_printed(database, str(raised.value))
        await start("invoicing", group)

    assert await database.value(EFFECTS) == ["b1", "c1", "a2"]
