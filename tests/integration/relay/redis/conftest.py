"""An outbox, a private Redis, and the settings of a relay between them."""

import json
from contextlib import AsyncExitStack
from dataclasses import dataclass

import pytest
from redis.asyncio import Redis

from cdc.local import LocalRedis
from tests.relays.harness import Relay
from tests.servers.redis import redis_server
from tests.waiting import eventually


@dataclass(kw_only=True)
class Shop(Relay):
    stream = "outbox.event.order"

    server: LocalRedis
    client: Redis
    committed: int = 0

    def sink_settings(self):
        return {"CDC_SINK": "redis", "CDC_REDIS__URL": self.server.url}

    async def ask(self, *arguments, code=0, **settings):
        ended, out, err = await self.cdc(*arguments, "--json", **settings)
        assert ended == code, out + err
        return json.loads(out)

    async def commit(self, count, padding=0, about="order"):
        """Commit one transaction. The payloads count up from 0 across calls."""
        await self.source.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
            " SELECT %s, mod(n, 7), 'Placed', to_jsonb(n || repeat(' ', %s))"
            " FROM generate_series(%s::int, %s::int) AS n",
            *(about, padding, self.committed, self.committed + count - 1),
        )
        self.committed += count

    async def numbers(self, stream=stream):
        entries = await self.client.xrange(stream)
        return [int(json.loads(fields[b"cdc.payload"])) for _, fields in entries]

    async def has_each_once(self):
        async def has_last():
            return self.committed - 1 in await self.numbers()

        await eventually(has_last, 60, what="the last event")
        assert await self.numbers() == [*range(self.committed)]

    async def stored_events(self):
        """Count the events up to the last transaction of the stored position."""
        return await self.source.value(
            "SELECT coalesce(max((payload #>> '{}')::int) + 1, 0)"
            " FROM outbox, walferry_position"
            " WHERE strpos((position -> 'anchor')::text, id::text) > 0"
        )

    async def stores_all(self):
        async def is_stored():
            return await self.stored_events() == self.committed

        await eventually(is_stored, 60, what="the position after the last event")


async def status_when(relay, condition):
    async def matching():
        code, _ = await relay.get("/status")
        assert code == 200
        status = await relay.status()
        assert condition(status), status
        return status

    return await eventually(matching, 60)


@pytest.fixture
async def shop_on(source_of):
    """``await shop_on("valkey", {"appendonly": "no"})``."""
    async with AsyncExitStack() as stack:

        async def make(flavor="redis", settings=None, postgres=None):
            source = await source_of("18", "pgoutput", server=postgres)
            await source.create_outbox()
            server = stack.enter_context(redis_server(flavor, settings))
            client = await stack.enter_async_context(Redis.from_url(server.url))
            shop = Shop(source=source, server=server, client=client)
            if server.settings["appendonly"] == "no":
                shop.overrides["CDC_REDIS__REQUIRE_PERSISTENCE"] = "false"
            return shop

        yield make


@pytest.fixture
async def shop(shop_on):
    return await shop_on()
