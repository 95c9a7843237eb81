"""Checks, access, trimming, audit, trace and destroy with the Redis sink."""

import re
from pathlib import Path

import pytest
from redis.asyncio import Redis

from cdc.local import PortLease
from tests.servers.certificates import make_certificate
from tests.servers.redis import redis_server
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.redis]

GUIDE = Path(__file__).parents[4] / "docs" / "redis.md"


async def deliver(shop, count, **settings):
    async with shop.process(**settings) as relay:
        await relay.streaming()
        await shop.commit(count)
        await shop.has_each_once()
        assert await relay.stop() == 0


@pytest.mark.parametrize(
    ("flavor", "settings", "named"),
    [
        (
            "redis",
            {"maxmemory": "1gb", "maxmemory-policy": "allkeys-lru"},
            "allkeys-lru",
        ),
        ("redis", {"cluster-enabled": "yes"}, "Redis Cluster"),
        ("valkey", {"cluster-enabled": "yes"}, "Redis Cluster"),
        ("redis", {"requirepass": "hunter2"}, "refuses the login"),
    ],
)
async def test_unusable_server_is_refused_by_name(shop_on, flavor, settings, named):
    with PortLease() as bus:
        shop = await shop_on(flavor, {"cluster-port": str(bus.port), **settings})

        assert named in await shop.output("run", code=3)
        assert named in await shop.output("check", code=3)


@pytest.fixture
async def stock(shop_on):
    """A relay with its defaults, on a Redis without an append-only file."""
    shop = await shop_on("redis", {"appendonly": "no"})
    del shop.overrides["CDC_REDIS__REQUIRE_PERSISTENCE"]
    return shop


async def test_first_start_refuses_a_redis_without_persistence(stock):
    await stock.commit(3)

    assert "appendonly" in await stock.output("check", code=3)
    said = await stock.output("run", code=3)
    await stock.output("run", code=3)  # a refused start does not count as one
    assert await stock.client.dbsize() == 0

    await stock.client.execute_command(re.search(r"CONFIG SET [\w ]+", said)[0])
    async with stock.process():
        await stock.has_each_once()


async def test_relay_that_has_run_is_only_warned_of_missing_persistence(stock):
    async with stock.process(CDC_REDIS__REQUIRE_PERSISTENCE="false") as relay:
        await relay.streaming()
        assert await relay.stop() == 0
    await stock.commit(3)

    async with stock.process() as relay:
        await stock.has_each_once()
        assert "appendonly" in await stock.output("check")

    assert "redis_not_durable" in relay.stderr


@pytest.mark.slow
async def test_move_to_a_redis_without_persistence_is_refused(shop):
    await deliver(shop, 3)
    await shop.commit(2)

    with redis_server("redis", {"appendonly": "no"}) as other:
        shop.overrides["CDC_REDIS__URL"] = other.url
        async with Redis.from_url(other.url) as shop.client:
            said = await shop.output("run", code=3)
            await shop.output("run", code=3)
            assert "appendonly" in await shop.output("check", code=3)
            assert await shop.client.dbsize() == 0

            await shop.client.execute_command(re.search(r"CONFIG SET [\w ]+", said)[0])
            async with shop.process():
                await eventually(lambda: shop.client.xlen(shop.stream))
                assert await shop.numbers() == [3, 4]


async def test_redis_that_has_restarted_empty_is_not_refused(stock):
    await deliver(stock, 3, CDC_REDIS__REQUIRE_PERSISTENCE="false")
    stock.server.kill()
    stock.server.start()
    await stock.commit(1)

    async with Redis.from_url(stock.server.url) as stock.client:
        assert await stock.client.dbsize() == 0
        await stock.output("check")
        async with stock.process():
            await eventually(lambda: stock.client.xlen(stock.stream))


async def test_promoted_replica_at_another_address_is_not_refused(shop_on):
    shop = await shop_on("redis", {"repl-diskless-sync-delay": "0"})
    await deliver(shop, 3)
    follow = {"replicaof": f"127.0.0.1 {shop.server.port}", "appendonly": "no"}

    with redis_server("redis", follow) as replica:
        async with Redis.from_url(replica.url) as shop.client:
            await shop.has_each_once()
            await shop.client.replicaof("NO", "ONE")
            shop.overrides["CDC_REDIS__URL"] = replica.url

            await shop.output("check")
            await deliver(shop, 3)


async def test_unknown_database_number_names_the_setting(shop):
    url = shop.server.url.removesuffix("/0") + "/99"

    assert "CDC_REDIS__URL" in await shop.output("check", code=3, CDC_REDIS__URL=url)


@pytest.mark.slow
async def test_policy_that_begins_to_evict_stops_the_relay(shop_on):
    shop = await shop_on("redis", {"maxmemory": "1gb"})
    async with shop.process() as relay:
        await relay.streaming()
        await shop.client.config_set("maxmemory-policy", "allkeys-lfu")
        assert await relay.exited() == 3

    await shop.client.execute_command(re.search(r"CONFIG SET [\w -]+", relay.stderr)[0])
    await deliver(shop, 1)


@pytest.mark.slow
async def test_documented_user_works_over_tls(shop_on, tmp_path):
    certificate = make_certificate(tmp_path)
    key, password = tmp_path / "redis.key", tmp_path / "password"
    key.write_text(certificate.key)
    password.write_text("p@ss/word\n")
    with PortLease() as lease:
        tls = {"tls-cert-file": certificate.ca_file, "tls-key-file": key}
        tls |= {"tls-port": lease.port, "tls-auth-clients": "no"}
        shop = await shop_on("debian", tls)
    rules = re.search(r"^ACL SETUSER .*", GUIDE.read_text(), re.MULTILINE)[0]
    await shop.client.execute_command(*rules.replace("PASSWORD", "p@ss/word").split())
    shop.overrides["CDC_REDIS__URL"] = f"rediss://walferry@127.0.0.1:{lease.port}"
    wrong = {"CDC_REDIS__PASSWORD_FILE": str(key)}
    wrong["CDC_REDIS__CAFILE"] = str(certificate.ca_file)
    assert "CDC_REDIS__PASSWORD_FILE" in await shop.output("check", code=3, **wrong)
    shop.overrides["CDC_REDIS__PASSWORD_FILE"] = str(password)

    assert "CDC_REDIS__CAFILE" in await shop.output("check", code=3)
    shop.overrides["CDC_REDIS__CAFILE"] = str(certificate.ca_file)
    await deliver(shop, 3)
    await shop.output("check")
    url = {"CDC_REDIS__URL": "redis://:hunter2@127.0.0.1:1"}
    assert "hunter2" not in await shop.output("config", **url)
    await shop.output("audit")
    assert "denies access" in await shop.output(
        "check", code=3, CDC_OUTBOX__TOPIC="other"
    )


async def test_trimming_keeps_what_a_group_still_needs(shop):
    client, stream = shop.client, shop.stream
    await client.xgroup_create(stream, "billing", "0", mkstream=True)
    await deliver(shop, 300)
    ((_, read),) = await client.xreadgroup("billing", "a", {stream: ">"}, count=250)
    ids = [entry_id for entry_id, _ in read]

    async def begins_at(number):
        async def check():
            assert await shop.numbers() == [*range(number, 300)]
            return True

        await eventually(check)

    async def is_explained():
        report = await shop.ask("audit", CDC_REDIS__KEEP_S="0.01")
        return report["counts"]["expired"] == 300

    async with shop.process(CDC_REDIS__KEEP_S="0.01", CDC_STATUS_INTERVAL_S="0.2"):
        await client.xack(stream, "billing", *ids[:120], *ids[121:])
        await begins_at(120)
        await client.xack(stream, "billing", ids[120])
        await begins_at(250)
        await client.xgroup_destroy(stream, "billing")
        await begins_at(300)
        await eventually(is_explained, 60)


async def test_audit_and_trace_read_the_stream(shop):
    client, stream = shop.client, shop.stream
    await shop.source.execute("ALTER TABLE outbox ADD IF NOT EXISTS headers jsonb")
    await shop.source.execute(
        """ALTER TABLE outbox ALTER headers SET DEFAULT '{"a": null}'"""
    )
    await client.xgroup_create(stream, "billing", "0", mkstream=True)
    await client.xadd(stream, {"another": b"producer\xff"})
    async with shop.process(CDC_STATUS_INTERVAL_S="0.2") as relay:
        await relay.streaming()
        await shop.commit(50)

        async def is_verified():
            report = await shop.ask("audit")
            return report["result"] == "clean" and report["counts"]["verified"] == 50

        await eventually(is_verified, 60)
        entry_id, fields = (await client.xrange(stream))[10]
        trace = await shop.output("trace", fields[b"id"].decode())
        assert f"offset {entry_id.decode()}" in trace
        assert "billing" in trace

        copy_id = await client.xadd(stream, fields)
        assert f"offset {copy_id.decode()}" in await shop.output("audit", code=7)

        await client.xdel(stream, entry_id, copy_id)
        # Until the horizon has passed its transaction, it counts as pending.
        report = await eventually(lambda: shop.ask("audit", code=7), 60)
        assert report["counts"]["missing"] == 1
        assert await relay.stop() == 0


@pytest.mark.slow
async def test_resnapshot_omits_what_the_stream_has(shop):
    await deliver(shop, 5)
    await shop.source.drop_slot()
    await shop.commit(5)

    await shop.output("resnapshot", "--all", "--yes")
    await deliver(shop, 5)


async def test_destroy_leaves_only_the_streams(shop):
    await deliver(shop, 3)
    await shop.client.hset("walferry:trimmed", shop.stream, 1)

    await shop.output("destroy", "--yes")

    assert await shop.client.keys() == [shop.stream.encode()]
    assert await shop.numbers() == [0, 1, 2]
