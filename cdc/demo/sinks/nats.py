"""The demo on NATS JetStream."""

import asyncio
from contextlib import ExitStack
from typing import override

lazy from nats import connect
lazy from nats.aio.msg import Msg

from cdc.demo.reader import Received
from cdc.demo.sinks.base import TOPIC, DemoSink, Say
from cdc.local import LocalNats
from walferry.jetstream.headers import decode


class Nats(DemoSink):
    """Runs one server, and follows the stream that ``cdc init`` creates."""

    modules = ("nats",)

    @override
    def start(self, servers: ExitStack, say: Say) -> dict[str, str]:
        say("starting NATS, which Go builds once unless it is installed")
        self._url = servers.enter_context(LocalNats()).url
        return {"CDC_NATS__URL": self._url}

    @override
    async def read(self, received: Received) -> None:
        async def take(message: Msg) -> None:
            key, _, headers = decode(message.headers, message.data)
            received.add_encoded(headers, key)

        async with await connect(self._url) as client:
            await client.jetstream().subscribe(TOPIC, cb=take, ordered_consumer=True)
            await asyncio.get_running_loop().create_future()
