"""The command of docs/parking.md discards one customer's events, and sends none."""

import asyncio
import os
import sys
from pathlib import Path

import pytest
from aiohttp import web

from tests.guides import blocks
from tests.relays.harness import Relay
from tests.servers.receiver import Receiver

pytestmark = pytest.mark.postgres

(COMMAND,) = blocks("docs/parking.md", "sh")


async def test_no_event_of_the_customer_is_sent(source_of):
    database, receiver = await source_of(), Receiver()

    async def reject_as_too_large(seen):
        return web.Response(status=413 if seen.body == b'"large"' else 200)

    receiver.respond = reject_as_too_large
    async with receiver.listening():
        settings = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}
        relay = Relay(source=database, overrides=settings | {"CDC_ON_REFUSED": "park"})
        await relay.succeeds("init", "--yes")
        for key in ("acme-17", "acme-labs-17"):
            for payload in ("large", "small"):
                await database.insert_event(key=key, payload=payload)
        async with relay.process() as process:
            await process.shows("walferry_parked_events", 4)
            path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
            # xargs splits a long list by itself.
            command = COMMAND.replace("xargs", "xargs -n 1")
            shell = await asyncio.create_subprocess_exec(
                *("bash", "-eo", "pipefail", "-c", command),
                env=relay.settings(PATH=path),
            )
            assert await shell.wait() == 0
            await process.shows("walferry_parked_events", 2)

        assert "acme-17" not in await relay.succeeds("parked", "list")
    assert {seen.body for seen in receiver.requests} == {b'"large"'}
