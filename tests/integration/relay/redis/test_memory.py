"""The relay leaves room in Redis, but pauses only if nothing else can go."""

import asyncio
import json
import re
from pathlib import Path

import pytest
from pydantic import SecretStr
from redis.asyncio import Redis

from cdc.check_result import Status
from cdc.sinks.redis.settings import RedisSettings
from cdc.sinks.redis.sink import from_settings
from tests.integration.relay.redis.conftest import status_when
from tests.waiting import eventually
from walferry_base.postgres import Target

pytestmark = [pytest.mark.postgres, pytest.mark.redis]
slow = pytest.mark.slow

GUIDE = Path(__file__).parents[4] / "docs" / "redis.md"
PUBLISHED = "walferry_events_published_total"
SMALL = {"maxmemory": "12mb", "appendonly": "no"}
CACHE = SMALL | {"maxmemory-policy": "volatile-lru"}


def is_paused(status):
    return "maxmemory" in status["reason"]


async def fill_with_cache(shop, count=1500):
    async with Redis.from_url(shop.server.url.removesuffix("0") + "1") as cache:
        for number in range(count):
            await cache.set(f"cache:{number}", "x" * 10_000, ex=3600)


async def test_cache_is_evicted_for_events_but_some_room_remains(shop_on):
    shop = await shop_on("redis", CACHE)
    await fill_with_cache(shop)
    await shop.commit(100, padding=10_000)
    async with shop.process() as relay:
        await shop.has_each_once()
        assert "delivery_delayed" not in relay.stderr

        await shop.commit(1500, padding=10_000)
        status = await status_when(relay, is_paused)
        assert "raise maxmemory" in status["problems"][0]["remedy"]
        assert await shop.client.xlen(shop.stream) < 1600
        assert await shop.client.set("a worker's write", "x" * 500_000)
        assert await shop.client.set("and its next", "succeeds")

        await shop.client.config_set("maxmemory", 0)
        await relay.shows(PUBLISHED, 1600)
    await shop.has_each_once()


async def test_cache_with_a_few_large_values_delays_nothing(shop_on):
    shop = await shop_on("redis", CACHE)
    async with shop.client.pipeline(transaction=False) as pipeline:
        for number in range(5000):
            pipeline.set(f"session:{number}", "x", ex=3600)
        await pipeline.execute()
    for number in range(10):
        await shop.client.set(f"report:{number}", "x" * 900_000, ex=3600)
    await shop.commit(100, padding=10_000)
    async with shop.process() as relay:
        await shop.has_each_once()

    assert "delivery_delayed" not in relay.stderr


async def test_few_expiring_keys_do_not_let_the_relay_fill_the_server(shop_on):
    shop = await shop_on("redis", CACHE)
    for number in range(50):
        await shop.client.rpush("another queue", "x" * 100_000)
        await shop.client.set(f"result:{number}", "x", ex=3600)
    await shop.commit(1000, padding=10_000)
    async with shop.process() as relay:
        await status_when(relay, is_paused)

    assert (await shop.client.info("stats"))["evicted_keys"] == 0
    assert await shop.client.set("a worker's write", "x" * 500_000)


@pytest.mark.parametrize("groups", [(), ("retired",), ("current", "retired")])
async def test_printed_commands_free_the_stream_that_pauses_all_others(shop_on, groups):
    shop, visits = await shop_on("redis", SMALL), "outbox.event.visit"
    for group in groups:
        has_read = "0" if group == "retired" else str(1 << 50)
        await shop.client.xgroup_create(visits, group, has_read, mkstream=True)

    async def audited():
        counts = json.loads(await shop.output("audit", "--json"))["counts"]
        return None if counts["pending"] else counts

    async with shop.process() as relay:
        await relay.streaming()
        await shop.commit(1000, padding=10_000, about="visit")
        await shop.commit(1)
        delay = await relay.logged(60, event="delivery_delayed")
        assert visits in delay["trouble"]

        for command in re.findall(r"`(.*?)`", delay["remedy"]):
            await shop.client.execute_command(*command.split())
        await relay.shows(PUBLISHED, 1001)
        counts = await eventually(audited, 60)

    early = [
        line["topic"] for line in relay.log if line["event"] == "redis_trimmed_early"
    ]
    assert early == ([visits] if "current" in groups else [])
    assert counts["expired"] == 1001 - counts["verified"] > 0


@slow
@pytest.mark.parametrize("flavor", ["debian", "valkey"])
async def test_printed_rule_lets_the_relay_measure_the_cache(shop_on, flavor):
    shop = await shop_on(flavor, CACHE)
    rules = re.search(r"^ACL SETUSER [^(]*", GUIDE.read_text(), re.MULTILINE)[0]
    await shop.client.execute_command(*rules.split())
    url = shop.server.url.replace("//", "//walferry:PASSWORD@")
    await fill_with_cache(shop)
    await shop.commit(3)
    async with shop.process(CDC_REDIS__URL=url) as relay:
        remedy = (await relay.logged(60, event="delivery_delayed"))["remedy"]
        rule = re.search(r"\(.*\)", remedy)[0]
        assert rule in GUIDE.read_text()

        await shop.client.execute_command("ACL", "SETUSER", "walferry", *rule.split())
        await shop.has_each_once()


@pytest.mark.parametrize(
    ("flavor", "percent"),
    [
        ("redis", "80"),
        pytest.param("debian", "100", marks=slow),
        pytest.param("valkey", "100", marks=slow),
    ],
)
async def test_only_what_every_group_has_acknowledged_is_trimmed_early(
    shop_on, flavor, percent
):
    shop = await shop_on(flavor, SMALL)
    client, stream, read = shop.client, shop.stream, []
    shop.overrides["CDC_REDIS__MAX_MEMORY_PERCENT"] = percent
    for group in ("billing", "slow"):
        await client.xgroup_create(stream, group, "0", mkstream=True)

    async def has_read_all():
        for _, entries in await client.xreadgroup("billing", "a", {stream: ">"}, 50):
            read.extend(int(json.loads(one[b"cdc.payload"])) for _, one in entries)
            await client.xack(stream, "billing", *dict(entries))
        return len(read) == 1500

    async with shop.process(CDC_STATUS_INTERVAL_S="0.2") as relay:
        await relay.streaming()
        await shop.commit(5, padding=10_000, about="customer")
        await shop.commit(1500, padding=10_000)
        await status_when(relay, is_paused)
        while len(read) < 600:
            await has_read_all()
        await status_when(relay, is_paused)
        ((_, oldest),) = await client.xrange(stream, count=1)
        assert int(json.loads(oldest[b"cdc.payload"])) == 5

        await client.xgroup_destroy(stream, "slow")
        await eventually(has_read_all, 60)
        assert read == [*range(5, 1505)]
        assert await shop.numbers("outbox.event.customer") == [*range(5)]

        async def final_counts():
            counts = (await shop.ask("audit"))["counts"]
            return not counts["pending"] and counts

        counts = await eventually(final_counts, 60)

    assert counts["expired"] + counts["verified"] == 1505, counts
    assert counts["expired"] > 0
    assert await client.xlen(stream) > 300, "the newest entries stay"


@slow
async def test_nothing_is_trimmed_early_if_trimming_is_off(shop_on):
    shop = await shop_on("redis", SMALL)
    await shop.client.xgroup_create(shop.stream, "billing", "0", mkstream=True)
    await shop.commit(1500, padding=10_000)
    async with shop.process(CDC_REDIS__TRIM="false") as relay:
        remedy = (await relay.logged(60, event="delivery_delayed"))["remedy"]
        await shop.client.xgroup_setid(shop.stream, "billing", "$")
        before = await shop.numbers()

        async def rounds():  # the relay runs SPOP once after each measurement
            stats = await shop.client.info("commandstats")
            return stats.get("cmdstat_spop", {"calls": 0})["calls"]

        async def has_measured_again():
            return await rounds() > earlier + 1

        earlier = await rounds()
        await eventually(has_measured_again)

    assert "CDC_REDIS__TRIM" in remedy
    assert (await shop.numbers())[: len(before)] == before


@pytest.mark.parametrize("percent", ["80", pytest.param("100", marks=slow)])
async def test_check_warns_while_delivery_is_paused(shop_on, percent):
    shop = await shop_on("redis", SMALL)
    settings = RedisSettings(url=shop.server.url, max_memory_percent=percent)
    source = Target(dsn=SecretStr(shop.source.dsn))
    sink = from_settings(settings, relay="shop", constant_topics=(), source=source)

    async def memory_status():
        found = await sink.check(())
        return next(one.status for one in found if one.name == "redis.memory")

    assert await memory_status() is Status.OK
    await shop.commit(20, padding=1_000_000)
    async with shop.process(CDC_REDIS__MAX_MEMORY_PERCENT=percent) as relay:
        await relay.logged(60, event="delivery_delayed")
        assert await memory_status() is Status.WARNING

        await shop.client.config_set("maxmemory", "64mb")
        await relay.shows(PUBLISHED, 20)
    assert await memory_status() is Status.OK


async def test_pause_is_logged_once_although_a_little_memory_is_freed(shop_on):
    shop = await shop_on("redis", SMALL)
    await shop.client.set("small", "x" * 500_000)
    await shop.commit(1000, padding=10_000)

    async def measurements():
        return (await shop.client.info("commandstats"))["cmdstat_srandmember"]["calls"]

    async def has_measured_again():
        return await measurements() > earlier + 6

    async with shop.process() as relay:
        await relay.logged(60, event="delivery_delayed")
        await shop.client.delete("small")
        earlier = await measurements()
        await eventually(has_measured_again, 30)
        await shop.client.config_set("maxmemory", "50mb")
        await relay.shows(PUBLISHED, 1000)

    assert [line["event"] for line in relay.log].count("delivery_delayed") == 1


async def test_check_reports_changing_memory_once(shop_on):
    shop = await shop_on("redis", SMALL)
    await shop.output("init", "--yes")
    await shop.commit(1)

    checking, step = asyncio.create_task(shop.output("check", "--json")), 0
    while not checking.done():
        step += 1
        await shop.client.config_set("maxmemory", f"{4000 + step * 997 % 9000}kb")

    names = [result["name"] for result in json.loads(await checking)]
    assert names.count("redis.memory") == 1
