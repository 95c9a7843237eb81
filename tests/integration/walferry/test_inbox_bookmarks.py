"""On Kafka, bookmarks show a loss also after a restart, and say where to read again."""

import asyncio
import re
import shlex
import threading
from contextlib import AsyncExitStack, asynccontextmanager

import asyncpg
import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient
from confluent_kafka.admin import AdminClient
from psycopg.conninfo import make_conninfo
from psycopg_pool import ConnectionPool

from tests.guides import section
from tests.servers.kafka import run_as_printed
from tests.servers.pgbouncer import pgbouncer
from tests.servers.postgres import Source
from tests.servers.postgres_copies import promote, standby_of
from tests.servers.proxy import Proxy
from tests.services.kafka_consumers import CLIENTS, EFFECTS, TABLES, running
from tests.services.kafka_shop import Shop, shop  # noqa: F401
from tests.services.lost_commits import (
    USAGE,
    WAITS,
    back_up,
    has_effects,
    operate,
    restore,
    waits_for_operator,
)
from tests.services.transactions import open_pool, uri
from tests.versions import with_oldest_and_newest
from tests.waiting import eventually
from walferry import Inbox, UsageError
from walferry.connections import Query
from walferry.transactions import ask, complete, is_async

# ruff: noqa: F811 - fixtures
pytestmark = [pytest.mark.postgres, pytest.mark.kafka]
slow = pytest.mark.slow
one_client = pytest.mark.parametrize("shop", ["confluent-kafka"], indirect=True)
both_clients = pytest.mark.parametrize(
    "shop", ["confluent-kafka", pytest.param("aiokafka", marks=slow)], indirect=True
)
REWIND = re.findall(
    r"(?m)^\$ walferry inbox (rewind billing)$",
    section("docs/restoring-a-consumer.md", "After a restore"),
)[0].split()


@pytest.fixture
def version():
    return "18"


@pytest.fixture
async def database(source_of, version):
    """Unlike that of the other tests, it has no outbox."""
    source = await source_of(version)
    await source.execute(Inbox.create_table())
    return source


@pytest.fixture(autouse=True)
async def _topic(topics, topic):
    await topics.create(topic, partitions=2)


@asynccontextmanager
async def started(shop, name="billing", *, dsn=None, **options):
    """Run a new process's inbox, which leaves the group at the end."""
    shop.inbox, consumer = Inbox(name), shop.consumer()
    try:
        dsn = dsn or shop.database.dsn
        async with running(shop.inbox, consumer, dsn, **options) as task:
            yield task
    finally:
        if shop.client != "aiokafka":
            await asyncio.to_thread(consumer.close)


async def consume(shop, *names):
    """Send events to the first partition, and wait until they are acknowledged."""
    await shop.send(*names, partition=0)
    place = TopicPartition(shop.topic, 0)
    async with AIOKafkaConsumer(bootstrap_servers=shop.servers) as observer:
        end = (await observer.end_offsets([place]))[place]

    async def is_acknowledged():
        return await shop.committed() == end

    await eventually(is_acknowledged, 60)


async def lose_a2(shop):
    await consume(shop, "a1")
    await back_up(shop.database)
    await consume(shop, "a2")
    await restore(shop.database)
    await shop.send("a3", partition=0)


async def group_commits(shop, offset, *, keeps_metadata):
    place = TopicPartition(shop.topic, 0)
    settings = {"bootstrap_servers": shop.servers}
    admin = AIOKafkaAdminClient(**settings)
    await admin.start()
    old = (await admin.list_consumer_group_offsets(shop.topic))[place]
    await admin.close()
    settings |= {"group_id": shop.topic, "enable_auto_commit": False}
    async with AIOKafkaConsumer(**settings) as other:
        other.assign([place])
        await other.commit({place: (offset, old.metadata * keeps_metadata)})


@pytest.mark.parametrize(
    ("shop", "options"),
    [
        ("confluent-kafka", {"concurrency": 2}),
        ("aiokafka", {"batch_size": 9}),
        pytest.param("confluent-kafka", {}, marks=slow),
        pytest.param("aiokafka", {"concurrency": 2}, marks=slow),
    ],
    indirect=["shop"],
)
async def test_running_consumer_waits_and_then_reads_the_lost_events(shop, options):
    async with started(shop, **options):
        await lose_a2(shop)
        await waits_for_operator(shop.inbox)
        shown = await operate(shop.database, "status", code=WAITS)
        assert await shop.database.value(EFFECTS) == ["a1"]

        rewound = await operate(shop.database, *REWIND)

        await has_effects(shop.database, "a1", "a2", "a3")
    assert "walferry-bookmarks" not in shown
    assert rewound == f"{shop.topic}, partition 0: from offset 1\n"
    await operate(shop.database, *REWIND, code=USAGE)


@both_clients
@pytest.mark.parametrize(
    ("options", "effects"),
    [
        pytest.param([], ["a1", "a2", "a3"], id="rewind"),
        pytest.param(["--accept-loss"], ["a1", "a3"], id="accept", marks=slow),
    ],
)
async def test_restore_is_noticed_after_a_restart(shop, options, effects):
    async with started(shop):
        await consume(shop, "a1")
        await back_up(shop.database)
        await consume(shop, "a2")
    await restore(shop.database)
    await shop.send("a3", partition=0)
    async with started(shop):
        await waits_for_operator(shop.inbox)

    await operate(shop.database, *REWIND, *options)

    async with started(shop):
        await has_effects(shop.database, *effects)


@slow
async def test_restore_that_lacks_only_ignored_events_is_no_loss(shop):
    async def has_passed_b1():
        return await shop.committed() == 2

    async with started(shop):
        await consume(shop, "a1")
        await back_up(shop.database)
        await shop.send("b1", kind="Viewed", partition=0)
        await eventually(has_passed_b1, 60)
    await restore(shop.database)

    async with started(shop):
        await consume(shop, "a2")

    assert await shop.database.value(EFFECTS) == ["a1", "a2"]


@slow
async def test_each_client_reads_the_labels_of_the_other(shop):
    async with started(shop):
        await consume(shop, "a1")
        await back_up(shop.database)
        await consume(shop, "a2")
    await restore(shop.database)
    [shop.client] = set(CLIENTS) - {shop.client}

    async with started(shop):
        await waits_for_operator(shop.inbox)
        await operate(shop.database, *REWIND)

        await has_effects(shop.database, "a1", "a2")


@slow
@one_client
async def test_rewind_wants_a_confirmation_beside_an_outbox(shop):
    await shop.database.execute("CREATE TABLE events (aggregateid text)")
    async with started(shop):
        await lose_a2(shop)
        await waits_for_operator(shop.inbox)

        assert "--yes" in await operate(shop.database, *REWIND, code=USAGE)
        await operate(shop.database, "status", code=WAITS)
        await operate(shop.database, *REWIND, "--yes")

        await has_effects(shop.database, "a1", "a2", "a3")


@slow
@pytest.mark.parametrize("has_outbox", [False, True])
async def test_unacknowledged_events_are_read_again_unless_they_may_be_undone(
    shop, has_outbox
):
    database = shop.database
    await database.execute("CREATE TABLE outbox ()" if has_outbox else "SELECT")
    async with started(shop):
        await consume(shop, "a1")
        await back_up(database)
        # Without a bookmark, the offset cannot be committed.
        await database.execute("BEGIN; LOCK walferry_inbox_offsets IN SHARE MODE")
        await shop.send("a2", partition=0)
        await eventually(lambda: shop.inbox.status().applied == 2)
        await restore(database, "COMMIT")
        await shop.send("a3", partition=0)
        if has_outbox:
            await waits_for_operator(shop.inbox)
            assert await database.value(EFFECTS) == ["a1"]
            await operate(database, *REWIND, "--yes")

        await has_effects(database, "a1", "a2", "a3")


@slow
@one_client
@pytest.mark.parametrize("keeps_metadata", [False, True], ids=["reset", "mirror"])
async def test_bookmark_from_before_a_move_is_not_used(shop, keeps_metadata):
    async with started(shop):
        await consume(shop, "a1")
    await back_up(shop.database)
    await shop.send("skipped", partition=0)
    await group_commits(shop, 2, keeps_metadata=keeps_metadata)

    async with started(shop):
        await consume(shop, "a2")
        await restore(shop.database)
        await waits_for_operator(shop.inbox)

        assert "no bookmark" in await operate(shop.database, *REWIND, code=USAGE)


@slow
@one_client
@pytest.mark.parametrize("is_granted", [True, False])
async def test_running_consumer_notices_a_loss_without_a_bookmark(shop, is_granted):
    database, role = shop.database, shop.topic
    grant = (
        f"GRANT ALL ON walferry_inbox, walferry_inbox_failed, effect, outage TO {role}"
    )
    await database.execute(f"CREATE ROLE {role} LOGIN SUPERUSER")
    if not is_granted:
        await database.execute(f"ALTER ROLE {role} NOSUPERUSER; {grant}")
        await database.execute(f"GRANT ALL ON effect_n_seq TO {role}")
    await back_up(database)
    async with started(shop, dsn=make_conninfo(database.dsn, user=role)):
        await consume(shop, "a1")
        await restore(database, grant)
        await shop.send("a2", partition=0)
        await waits_for_operator(shop.inbox)

        await operate(database, *REWIND, code=USAGE)
        await operate(database, *REWIND, "--accept-loss")

        await has_effects(database, "a2")


@both_clients
async def test_consumer_waits_if_unread_records_expired_with_its_offsets(shop, topics):
    async with started(shop):
        await consume(shop, "a1")
    await shop.send("a2", "a3", partition=0)
    await topics.delete_records(shop.topic, 0, 2)
    admin = AdminClient({"bootstrap.servers": shop.servers})
    await asyncio.to_thread(
        admin.delete_consumer_groups([shop.topic])[shop.topic].result
    )

    async with started(shop):
        await waits_for_operator(shop.inbox)
        assert await shop.database.value(EFFECTS) == ["a1"]
        await operate(shop.database, *REWIND, code=USAGE)

        remedy = re.findall(r"`walferry inbox (.*?)`", shop.inbox.status().error)[0]
        await operate(shop.database, *shlex.split(remedy))

        await has_effects(shop.database, "a1", "a3")


async def refusal(shop, dsn):
    with pytest.raises(UsageError, match=r"own group\.id") as raised:
        async with started(shop, "shipping", dsn=dsn) as task:
            await asyncio.wait([task], timeout=60)
    return str(raised.value)


@both_clients
async def test_second_service_of_a_database_is_refused_but_a_renamed_one_is_not(shop):
    async with started(shop):
        await consume(shop, "a1")
    await shop.send("a2", partition=0)

    await refusal(shop, shop.database.dsn)

    assert await shop.database.value(EFFECTS) == ["a1"]
    await shop.database.execute("UPDATE walferry_inbox SET consumer = 'shipping'")
    async with started(shop, "shipping"):
        await has_effects(shop.database, "a1", "a2")


@slow
async def test_second_service_is_refused_until_it_takes_the_group_over(
    shop, source_of, local_kafka
):
    other = await source_of()
    await other.execute(f"{Inbox.create_table()}; {TABLES}")
    async with started(shop):
        await consume(shop, "a1")
        # Beside billing, it gets a partition with a label or one without.
        await refusal(shop, other.dsn)
    await shop.send("b1", partition=1)
    remedy = (await refusal(shop, other.dsn)).replace('"$GROUP"', shop.topic)
    assert await other.value(EFFECTS) == []

    await asyncio.to_thread(run_as_printed, local_kafka, remedy)

    async with started(shop, "shipping", dsn=other.dsn):
        await has_effects(other, "b1")
        await shop.send("a2", partition=0)
        await has_effects(other, "b1", "a2")


@slow
async def test_services_that_start_together_in_a_new_group_are_refused(shop):
    inboxes = Inbox("billing"), Inbox("shipping")

    def has_divided():
        return all(
            [source.state for source in inbox.status().sources] == ["consuming"]
            for inbox in inboxes
        )

    async def run_both():
        async with AsyncExitStack() as stack:
            tasks = [
                await stack.enter_async_context(
                    running(inbox, shop.consumer(), shop.database.dsn)
                )
                for inbox in inboxes
            ]

            def has_stopped():
                # Cancelling a run that is already closing would hide its error.
                ending = [inbox.status().state == "stopped" for inbox in inboxes]
                return any(ending) and ending == [task.done() for task in tasks]

            await eventually(lambda: has_stopped() or has_divided(), 60)
            await shop.send("a1", partition=0)
            await shop.send("b1", partition=1)
            await eventually(has_stopped, 30)

    with pytest.raises(UsageError, match="its own group"):
        await run_both()


def record(connection, event):
    def insert():
        sql = "INSERT INTO effect (id) VALUES (CAST($1 AS text))"
        yield Query(sql, (event.id,), has_rows=False)

    return complete(connection, ask(connection, insert()))


@asynccontextmanager
async def running_on(shop, pool, **options):
    stop, client = (
        threading.Event(),
        "aiokafka" if is_async(pool) else "confluent-kafka",
    )
    shop.client = client
    arguments = shop.consumer(), pool, {"*": record}
    options["stop"] = stop
    task = asyncio.create_task(
        shop.inbox.run(*arguments, **options)
        if is_async(pool)
        else asyncio.to_thread(shop.inbox.run, *arguments, **options)
    )
    try:
        yield
    finally:
        stop.set()
        await asyncio.wait_for(task, 60)


async def lose_and_rewind(shop):
    await lose_a2(shop)
    await waits_for_operator(shop.inbox)
    await operate(shop.database, *REWIND)
    await has_effects(shop.database, "a1", "a2", "a3")


@slow
@one_client
@pytest.mark.parametrize(
    "driver",
    [
        *("asyncpg", "Django", "SQLAlchemy psycopg", "SQLAlchemy psycopg2"),
        "async SQLAlchemy asyncpg",
    ],
)
async def test_every_driver_keeps_bookmarks(shop, driver):
    async with AsyncExitStack() as stack:
        pool = await open_pool(stack, driver, shop.database.dsn)
        async with running_on(shop, pool, concurrency=2):
            await lose_and_rewind(shop)


@slow
@one_client
@pytest.mark.parametrize("version", with_oldest_and_newest())
async def test_every_postgres_keeps_bookmarks(shop):
    async with started(shop):
        await lose_and_rewind(shop)


@slow
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_failover_to_a_lagging_standby_behind_a_pooler(
    private_postgres, kafka, topic, driver
):
    primary = private_postgres()
    database = await Source(primary, "18", "pgoutput").__aenter__()
    await database.execute(f"{Inbox.create_table()}; {TABLES}")
    async with AsyncExitStack() as stack:
        stack.push_async_callback(database.disconnect)
        standby = await asyncio.to_thread(standby_of, primary)
        stack.callback(standby.close)
        await asyncio.to_thread(standby.start)
        proxy = await stack.enter_async_context(Proxy("127.0.0.1", primary.port))
        address = database.dsn_through(proxy)
        dsn = await stack.enter_async_context(pgbouncer(address, server_login_retry=1))
        if driver == "asyncpg":
            pool = asyncpg.create_pool(uri(dsn), min_size=1, statement_cache_size=0)
            await stack.enter_async_context(pool)
        else:
            pool = ConnectionPool(dsn, kwargs={"prepare_threshold": None}, open=False)
            stack.enter_context(pool)
        promoted = Source(standby, "18", "pgoutput")
        promoted.dsn = standby.dsn(database.database)
        stack.push_async_callback(promoted.disconnect)
        shop = Shop("", database, kafka.bootstrap_servers, topic, stack)
        await stack.enter_async_context(shop.producer)
        await stack.enter_async_context(running_on(shop, pool))
        await consume(shop, "a1")
        await has_effects(promoted, "a1")
        await asyncio.to_thread(standby.stop)
        await consume(shop, "a2")

        await asyncio.to_thread(primary.kill)
        await promoted.disconnect()
        await asyncio.to_thread(standby.start)
        proxy.redirect(standby.port)
        await shop.send("a3", partition=0)
        await eventually(lambda: "ReadOnly" in (shop.inbox.status().error or ""), 60)
        await asyncio.to_thread(promote, standby)

        await waits_for_operator(shop.inbox)
        assert await promoted.value(EFFECTS) == ["a1"]
        await operate(promoted, *REWIND)
        await has_effects(promoted, "a1", "a2", "a3")
