"""A relay that publishes to NATS, and a reader that needs only nats-py."""

import asyncio
from dataclasses import dataclass

import nats
from nats.js.api import AckPolicy, ConsumerConfig

from tests.relays.harness import Relay
from tests.servers.nats import api
from tests.waiting import eventually

_INSERT = """
INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload)
SELECT gen_random_uuid(), %s, (n %% 7)::text, 'Placed', to_jsonb(repeat('x', %s))
  FROM generate_series(1, %s) AS n
RETURNING id::text"""


async def stored(url, stream="outbox"):
    """Return the stream's events, as nats-py's messages."""
    async with await nats.connect(url.split(","), allow_reconnect=False) as client:
        jetstream, messages = client.jetstream(), []
        last = (await jetstream.stream_info(stream)).state.last_seq
        config = ConsumerConfig(ack_policy=AckPolicy.NONE, mem_storage=True)
        puller = await jetstream.pull_subscribe(">", stream=stream, config=config)
        info = await puller.consumer_info()
        left = info.num_pending
        while left and (not messages or messages[-1].metadata.sequence.stream < last):
            messages += await puller.fetch(min(left, 1000), timeout=30)
            left = messages[-1].metadata.num_pending
        await jetstream.delete_consumer(stream, info.name)
    return [one for one in messages if not one.subject.startswith("walferry.")]


async def stored_ids(url, stream="outbox"):
    return [message.headers["id"] for message in await stored(url, stream)]


async def change(url, stream="outbox", **settings):
    """Change some of a stream's settings."""
    info = await asyncio.to_thread(api, url, f"STREAM.INFO.{stream}")
    config = info["config"] | settings
    await asyncio.to_thread(api, url, f"STREAM.UPDATE.{stream}", config)


@dataclass(kw_only=True)
class NatsRelay(Relay):
    """Its stream is ``outbox``, so it needs a server of its own."""

    url: str

    def sink_settings(self):
        return {"CDC_SINK": "nats", "CDC_NATS__URL": self.url}

    async def init(self):
        await self.succeeds("init", "--yes")

    async def commit(self, count=1, *, about="order", size=10):
        """Commit one transaction; return its events' ids."""
        return [
            row["id"] for row in await self.source.fetch(_INSERT, about, size, count)
        ]

    async def delivers(self, ids):
        """Wait for the last event, and assert that the stream has just these."""

        async def has_last():
            found = await stored_ids(self.url)
            return ids[-1] in found and found

        assert await eventually(has_last, 60) == ids
