"""While the sink is known to have lost events, the outbox keeps their only copy."""

import json

import pytest
from redis.asyncio import Redis

from cdc.position.losses import with_lost_topics
from cdc.retention import Retention
from tests.integration.retention.pruning import INSERT, certain, count, pruned
from tests.relays.harness import Relay
from tests.servers.redis import redis_server
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

LOST = {"outbox.event.order": 1000}
"""A loss before the age of any row, as a wrong clock or an UPDATE can make it seem."""


@pytest.mark.parametrize("age", ["timestamptz", "timestamp", "date", "commit time"])
async def test_rows_stay_whatever_their_age(source_of, private_postgres, age):
    server = None
    if age == "commit time":
        server = private_postgres("18", settings={"track_commit_timestamp": "on"})
    source = await source_of("18", server=server)
    await source.create_outbox()
    await source.execute(INSERT, "3 days", 5)
    change = "DROP created_at" if server else f"ALTER created_at TYPE {age}"
    await source.execute(f"ALTER TABLE outbox {change}")
    position, retention = await certain(source), Retention(keep_s=0)

    held = await pruned(source, with_lost_topics(position, LOST), retention)

    assert (held.deleted, held.facts()["held"], await count(source)) == (0, 5, 5)
    assert "cdc recover --accept-losses" in held.obstacle()[1]
    assert (await pruned(source, position, retention)).deleted == 5


async def test_partition_is_not_dropped(partitioned):
    position = await certain(partitioned)

    held = await pruned(partitioned, with_lost_topics(position, LOST))

    assert (held.dropped, await count(partitioned)) == ([], 20)
    assert (await pruned(partitioned, position)).dropped == ["outbox_old"]


@pytest.mark.redis
@pytest.mark.parametrize(
    "source_name", ["slot", pytest.param("polling", marks=pytest.mark.slow)]
)
async def test_lost_events_can_be_replayed_until_the_loss_is_accepted(
    source_of, source_name
):
    source, stream = await source_of("18"), "outbox.event.order"
    settings = {
        "CDC_SOURCE": source_name,
        "CDC_SINK": "redis",
        "CDC_STATUS_INTERVAL_S": "0.2",
        "CDC_RETENTION__KEEP_S": "1h",
        "CDC_RETENTION__INTERVAL_S": "0.2",
    }

    async def is_empty():
        return not await count(source)

    async def has_loss():
        return "--accept-losses" in str((await relay.status())["problems"])

    async def is_stored():
        dry_run = await shop.cdc("prune", "--keep", "0s", "--dry-run")
        return "3 rows would be deleted" in dry_run[1]

    async def are_held():
        (done,) = json.loads(await shop.succeeds("prune", "--yes", "--json"))
        return done["held"] == 4

    async def is_stalled():
        await source.execute(INSERT.replace("'order'", "'other'"), "2h", 1)
        return await relay.metric("walferry_retention_stalled_seconds")

    with redis_server() as server:
        shop = Relay(source=source, overrides=settings | {"CDC_REDIS__URL": server.url})
        await shop.succeeds("init", "--yes")
        async with Redis.from_url(server.url) as client, shop.process() as relay:
            await relay.streaming()
            await source.execute(INSERT, "0s", 3)
            await eventually(is_stored, 60)
            await client.flushall()
            await source.insert_event()
            await eventually(has_loss, 60)
            await source.execute("UPDATE outbox SET created_at = now() - interval '2h'")
            await eventually(are_held, 60)
            await eventually(is_stalled)

            await shop.succeeds("replay", "--since", "1d", "--yes")
            entries = await client.xrange(stream)
            await shop.succeeds("recover", "--accept-losses", "--yes")
            await eventually(is_empty, 60)

    assert len({fields[b"id"] for _, fields in entries}) == 4
