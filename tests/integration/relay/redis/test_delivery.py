"""Each event is appended once, and confirmed only when Redis has made it durable."""

import asyncio
import shutil
import signal
from contextlib import AsyncExitStack

import pytest
from psycopg.conninfo import make_conninfo
from redis.asyncio import Redis

from tests.integration.relay.redis.conftest import status_when
from tests.servers.redis import redis_server
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.redis]
slow = pytest.mark.slow

PUBLISHED = "walferry_events_published_total"


def reports_loss(status):
    return any("are gone" in one["reason"] for one in status["problems"])


@pytest.mark.parametrize(
    ("flavor", "source"),
    [("valkey", "slot"), pytest.param("redis", "polling", marks=slow)],
)
async def test_killing_the_relay_mid_transaction_causes_no_duplicates(
    shop_on, flavor, source
):
    shop = await shop_on(flavor)
    if source == "polling":
        await shop.output("init", "--upgrade", "--yes")
        await shop.output("switch", source)
        shop.overrides["CDC_SOURCE"] = source
    await shop.commit(9000)
    for reached in (1, 5000):

        async def has_progressed(reached=reached):
            return await shop.client.xlen(shop.stream) >= reached

        async with shop.process():
            await eventually(has_progressed, 60)
    await shop.commit(1)
    async with shop.process():
        await shop.has_each_once()


@pytest.mark.parametrize(
    ("source", "is_trimmed"),
    [
        ("slot", False),
        pytest.param("slot", True, marks=slow),
        pytest.param("polling", False, marks=slow),
    ],
)
async def test_postgres_restart_causes_no_duplicates_in_the_stream(
    shop_on, private_postgres, source, is_trimmed
):
    postgres = private_postgres()
    shop = await shop_on(postgres=postgres)
    if source == "polling":
        await shop.output("init", "--upgrade", "--yes")
        await shop.output("switch", source)
        shop.overrides["CDC_SOURCE"] = source
    # The missing replica keeps the position from being stored.
    async with shop.process(CDC_REDIS__MIN_REPLICAS="1") as relay:
        await relay.streaming()
        await shop.commit(30)
        await shop.commit(2, about="customer")
        await shop.commit(30)
        await relay.shows(PUBLISHED, 62)
    before = await shop.numbers()
    if is_trimmed:
        await shop.client.xtrim(shop.stream, 10, approximate=False)

    await shop.source.disconnect()
    await asyncio.to_thread(postgres.restart)
    await shop.commit(1)
    async with shop.process():

        async def has_last():
            return 62 in await shop.numbers()

        await eventually(has_last, 60)

    # Resending only the trimmed events would leave each key with a stale value.
    kept = before[-10:] if is_trimmed else []
    assert await shop.numbers() == [*kept, *before, 62]
    assert await shop.numbers("outbox.event.customer") == [30, 31]


@pytest.mark.parametrize(
    ("flavor", "settings", "durability"),
    [
        ("redis", {}, "fsync"),
        ("redis", {"appendonly": "no"}, "memory"),
        ("redis", {"rename-command": 'CONFIG ""'}, "fsync"),
        pytest.param("debian", {}, "delay", marks=slow),
        pytest.param("redis", {"appendfsync": "no"}, "memory", marks=slow),
        pytest.param("valkey", {}, "delay", marks=slow),
        pytest.param("valkey", {"appendfsync": "always"}, "fsync", marks=slow),
    ],
)
async def test_status_reports_the_durability_level(
    shop_on, flavor, settings, durability
):
    shop = await shop_on(flavor, settings)
    if flavor == "debian" and (await shop.client.info())["redis_version"] > "7.1":
        durability = "fsync"
    await shop.commit(3)
    async with shop.process() as relay:
        await relay.streaming()
        status = await relay.status()
        await shop.has_each_once()
        assert await relay.stop() == 0

    assert (status["delivery"], status["durability"]) == ("exactly_once", durability)
    assert await shop.stored_events() == 3
    assert ("redis_not_durable" in relay.stderr) == (durability == "memory")


@slow
async def test_stop_waits_for_durability_beyond_a_short_grace_period(shop_on):
    shop = await shop_on("valkey")  # each wait for its fsync takes two seconds
    async with shop.process(CDC_GRACE_S="1") as relay:
        await relay.streaming()
        for count in (3, 6):  # one write is under way, and another has to follow
            await shop.commit(3)
            await relay.shows(PUBLISHED, count)
        assert await relay.stop() == 0, relay.stderr

    assert await shop.stored_events() == 6


async def test_events_lost_before_their_fsync_are_resent(shop_on, tmp_path):
    """The relay cannot see that the server never syncs, so it waits for that."""
    shop = await shop_on("redis", {"rename-command": 'CONFIG ""'})
    await shop.commit(5)
    async with shop.process() as relay:
        await shop.has_each_once()
        assert await relay.stop() == 0
    shop.server.stop()
    synced = shop.server.folder / "appendonlydir"
    shutil.copytree(synced, tmp_path / "synced")
    shop.server.settings["appendfsync"] = "no"
    shop.server.start()

    async with shop.process() as relay:
        await relay.streaming()
        await shop.commit(5)
        await shop.has_each_once()
        await status_when(relay, lambda status: "an fsync" in status["reason"])
        assert await shop.stored_events() == 5

        shop.server.kill()
        shutil.rmtree(synced)
        shutil.copytree(tmp_path / "synced", synced)
        shop.server.settings["appendfsync"] = "everysec"
        await asyncio.to_thread(shop.server.start)
        await shop.stores_all()
        await shop.has_each_once()
        assert not reports_loss(await relay.status())


@slow
async def test_failover_to_a_lagging_replica_loses_nothing(shop_on, proxy):
    shop = await shop_on("redis", {"appendonly": "no", "repl-diskless-sync-delay": "0"})
    feed = await proxy("127.0.0.1", shop.server.port)
    follow = {"replicaof": f"127.0.0.1 {feed.port}", "appendonly": "no"}
    with redis_server("redis", follow) as replica:
        async with shop.process(CDC_REDIS__MIN_REPLICAS="1") as relay:
            await shop.commit(5)
            await shop.has_each_once()
            await shop.stores_all()
            assert (await relay.status())["durability"] == "replicas"
            await feed.cut()
            await shop.commit(5)
            await shop.has_each_once()
            await status_when(relay, lambda status: "1 replica" in status["reason"])
        shop.server.kill()

        async with Redis.from_url(replica.url) as shop.client:
            await shop.client.replicaof("NO", "ONE")
            assert await shop.numbers() == [*range(5)]
            async with shop.process(CDC_REDIS__URL=replica.url) as relay:
                await relay.streaming()
                await shop.has_each_once()
                assert not reports_loss(await relay.status())


@pytest.fixture
async def replicated(shop_on, proxy, request):
    """A shop whose URL can move, and a replica of its server."""
    settings = {"appendonly": "no", **getattr(request, "param", {})}
    shop = await shop_on("redis", settings | {"repl-diskless-sync-delay": "0"})
    name = await proxy("127.0.0.1", shop.server.port)
    shop.overrides["CDC_REDIS__URL"] = f"redis://{name.address}"
    follow = {"replicaof": f"127.0.0.1 {shop.server.port}"}
    with redis_server("redis", settings | follow) as replica:

        async def is_online():
            return (await shop.client.info())["slave0"]["state"] == "online"

        async def is_listed():
            return "slave0" in await shop.client.info()

        await eventually(is_listed)
        await eventually(is_online)
        yield shop, name, replica


@pytest.mark.parametrize(
    ("replicated", "is_restarted"),
    [
        ({}, True),
        pytest.param({}, False, marks=slow),
        pytest.param({"rename-command": 'WAIT ""'}, False, marks=slow),
    ],
    indirect=["replicated"],
)
async def test_planned_failover_loses_nothing(replicated, is_restarted):
    shop, name, replica = replicated
    shop.overrides["CDC_REDIS__TIMEOUT_S"] = "300"  # a start must not wait for it
    async with AsyncExitStack() as stack:
        new = await stack.enter_async_context(Redis.from_url(replica.url))
        relay = await stack.enter_async_context(shop.process())
        await shop.commit(5)
        await shop.has_each_once()
        await shop.stores_all()
        await new.replicaof("NO", "ONE")
        await shop.commit(5)
        await shop.has_each_once()
        if is_restarted:
            await relay.kill()
            relay = await stack.enter_async_context(shop.process())
            await relay.streaming()
        await shop.commit(5)
        await shop.has_each_once()  # on the old primary, which is still writable
        await status_when(relay, lambda status: "1 replica" in status["reason"])
        assert await shop.stored_events() == 5

        name.redirect(replica.port)
        shop.client = new
        await shop.has_each_once()
        await shop.stores_all()
        assert not reports_loss(await relay.status())


@slow
async def test_relay_continues_without_a_replica_that_stays_away(replicated):
    shop, _, replica = replicated
    async with shop.process(CDC_REDIS__TIMEOUT_S="6") as relay:
        await relay.streaming()
        replica.kill()
        await shop.commit(5)
        await shop.stores_all()
        await relay.logged(event="redis_replica_gone")
        await status_when(relay, lambda status: status["durability"] == "memory")

    assert "retrying" not in relay.stderr


@pytest.mark.parametrize("replicated", [{"rename-command": 'WAIT ""'}], indirect=True)
async def test_server_without_wait_is_reported_as_weaker(replicated):
    shop, *_ = replicated
    await shop.output("init", "--yes")

    assert "does not allow WAIT" in await shop.output("check")
    least = {"CDC_REDIS__MIN_REPLICAS": "1"}
    assert "CDC_REDIS__MIN_REPLICAS" in await shop.output("check", code=3, **least)


@pytest.mark.parametrize(
    "fault",
    [
        "restart",
        *(pytest.param(one, marks=slow) for one in ("delete", "rewind", "flush")),
    ],
)
async def test_lost_events_are_reported_and_can_be_replayed(shop_on, fault):
    shop = await shop_on("redis", {"appendonly": "no"})
    async with shop.process() as relay:
        await relay.streaming()
        await shop.commit(3, about="customer")
        await relay.shows(PUBLISHED, 3)
        if fault == "rewind":
            await shop.client.save()
        await shop.commit(4)
        await relay.shows(PUBLISHED, 7)
        assert await relay.stop() == 0

    async with shop.process() as relay:
        await relay.streaming()
        if fault == "flush":
            await shop.client.flushall()
        elif fault == "delete":
            await shop.client.delete(shop.stream)
        else:
            shop.server.kill()
            await asyncio.to_thread(shop.server.start)
        status = await status_when(relay, lambda s: reports_loss(s) and s["ready"])

        async def is_stored():
            query = "SELECT position -> 'lost_topics' FROM walferry_position"
            return await shop.source.value(query)

        await eventually(is_stored)

    lost = str(status["problems"])
    assert shop.stream in lost
    assert ("customer" in lost) == (fault in ("restart", "flush"))
    assert "are gone" in await shop.output("status", code=8)
    assert (await shop.ask("audit", code=7))["losses"]
    await shop.output("replay", "--since", "1970-01-01", "--yes")
    assert await shop.numbers() == [3, 4, 5, 6]


async def test_deleted_stream_is_reported_even_after_a_replay_recreates_it(shop):
    async with shop.process() as relay:
        await relay.streaming()
        await shop.commit(3)
        await relay.shows(PUBLISHED, 3)
        assert await relay.stop() == 0
    await shop.client.delete(shop.stream)
    one = await shop.source.value("SELECT min(id::text) FROM outbox")
    await shop.output("replay", "--id", one, "--yes")

    async with shop.process() as relay:
        status = await status_when(relay, reports_loss)

    assert shop.stream in str(status["problems"])


async def test_replay_needs_no_access_to_the_position(shop, topic):
    await shop.output("init", "--yes")
    await shop.commit(3)
    await shop.source.execute(
        f"CREATE ROLE {topic} LOGIN; GRANT SELECT ON outbox TO {topic}"
    )
    shop.overrides["CDC_POSTGRES__DSN"] = make_conninfo(shop.source.dsn, user=topic)
    try:
        await shop.output("replay", "--since", "1970-01-01", "--yes")
    finally:
        await shop.source.execute(f"DROP OWNED BY {topic}; DROP ROLE {topic}")
    assert await shop.numbers() == [0, 1, 2]


async def test_redis_key_of_the_wrong_type_stops_the_batch_without_duplicates(shop):
    await shop.client.set("outbox.event.taken", "text")
    await shop.commit(3)
    await shop.commit(1, about="taken")
    await shop.commit(3)
    async with shop.process() as relay:
        assert await relay.exited() == 5
    assert "rename or delete that key" in relay.stderr
    assert await shop.numbers() == [0, 1, 2]

    await shop.client.delete("outbox.event.taken")
    async with shop.process() as relay:
        await relay.streaming()
        await shop.stores_all()
        assert not reports_loss(await relay.status())
    assert await shop.numbers() == [0, 1, 2, 4, 5, 6]
    assert await shop.numbers("outbox.event.taken") == [3]


@slow
async def test_frozen_server_causes_a_timeout_but_no_duplicates(shop):
    async with shop.process(CDC_REDIS__TIMEOUT_S="3") as relay:
        await relay.streaming()
        shop.server.send(signal.SIGSTOP)
        await shop.commit(5)
        await status_when(relay, lambda status: "no reply" in status["reason"])
        shop.server.send(signal.SIGCONT)
        await shop.commit(5)
        await shop.has_each_once()


@slow
async def test_parked_events_are_appended_by_a_retry(shop):
    await shop.client.set(shop.stream, "text")
    async with shop.process(CDC_ON_REFUSED="park") as relay:
        await relay.streaming()
        await shop.commit(2)
        await relay.shows("walferry_parked_events", 2)
        await shop.client.delete(shop.stream)
        await shop.output("parked", "retry", "--all")
        await shop.commit(2)
        await shop.has_each_once()
        assert not reports_loss(await relay.status())


@slow
async def test_same_named_relays_on_two_postgres_servers_can_share_one_redis(
    shop, source_of
):
    other = await source_of("15", "pgoutput")
    await other.create_outbox()
    theirs = {
        "CDC_POSTGRES__DSN": other.dsn,
        "CDC_SLOT__NAME": other.slot,
        "CDC_SLOT__PUBLICATION": other.publication,
    }
    async with (
        shop.process(CDC_NAME="a") as one,
        shop.process(CDC_NAME="a", **theirs) as two,
    ):
        await one.streaming()
        await two.streaming()
        await shop.commit(3)
        await other.insert_event("customer")
        await one.shows(PUBLISHED, 3)
        await two.shows(PUBLISHED, 1)

    assert "retrying" not in one.stderr + two.stderr
