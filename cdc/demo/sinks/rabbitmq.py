"""The demo on RabbitMQ."""

import asyncio
from contextlib import ExitStack
from typing import Any, override

lazy from pamqp import commands
lazy from pamqp.header import ContentHeader

from cdc.demo.reader import Received
from cdc.demo.sinks.base import DemoSink, Say
from cdc.local import LocalRabbitmq
from cdc.sinks.rabbitmq.address import parse_url
lazy from cdc.sinks.rabbitmq.connection import connect


class Rabbitmq(DemoSink):
    """Runs one node, and consumes the queue that ``cdc init`` creates."""

    queues = ("orders",)
    modules = ("pamqp",)

    @override
    def start(self, servers: ExitStack, say: Say) -> dict[str, str]:
        say("starting RabbitMQ, which is downloaded once unless it is installed")
        self._url = servers.enter_context(LocalRabbitmq()).url
        return {"CDC_RABBITMQ__URL": self._url}

    @override
    async def read(self, received: Received) -> None:
        connection = await connect(parse_url(self._url))
        try:
            channel = await connection.open_channel()

            def take(found: Any) -> None:
                if isinstance(found, ContentHeader):
                    headers: dict[str, Any] = dict(found.properties.headers or {})
                    received.add(headers, headers["cdc.key"])
                elif isinstance(found, commands.Basic.Deliver):
                    connection.send(
                        channel, commands.Basic.Ack(found.delivery_tag or 0)
                    )

            connection.on_frame = take
            await connection.ask(channel, commands.Basic.Consume(queue=self.queues[0]))
            await asyncio.get_running_loop().create_future()
        finally:
            await connection.close()
