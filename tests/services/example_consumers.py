"""Runs the consumers in ``examples/``, with a shop that emits orders for them."""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any

from docs.lists import ROOT
from tests.relays.process import cdc, environment
from tests.services.transactions import uri
from walferry import emit

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from tests.servers.postgres import Source

EXAMPLES = {
    path.stem: path.read_text("utf-8")
    for path in sorted((ROOT / "examples" / "consumers").glob("*.py"))
}
WITH_KAFKA = [name for name in EXAMPLES if "kafka" in name]
WITH_RABBITMQ = [name for name in EXAMPLES if "kafka" not in name]

_PAUSE_S = 1.0


class Example:
    """An example consumer, rewritten to use names that are unique to one test.

    Args:
        example: the example's name.
        name: used for the queue or topic, the consumer and the consumer group.
        folder: where the rewritten program is saved.
        shop: the database.
        broker: maps an environment variable to the broker's address.

    """

    def __init__(
        self, example: str, name: str, folder: Path, shop: Source, **broker: str
    ) -> None:
        text = EXAMPLES[example]
        for theirs in ('"billing"', '"outbox.event.order"'):
            text = text.replace(theirs, f'"{name}"')
        # Otherwise a killed consumer keeps its partitions for 45 s.
        text = text.replace('"group.id"', '"session.timeout.ms": 6000, "group.id"')
        scheme = "postgresql+asyncpg" if "sqlalchemy" in text else "postgresql"
        self._file = folder / "example.py"
        self._file.write_text(text, "utf-8")
        self._settings = {"DATABASE_URL": uri(shop.dsn, scheme), **broker}
        self._process: asyncio.subprocess.Process | None = None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the consumer during the block, then kill it."""
        process = await self._start()
        try:
            yield
            assert process.returncode is None, "the example has ended"
        finally:
            self.kill()
            await process.wait()

    @asynccontextmanager
    async def supervised(self) -> AsyncIterator[None]:
        """Restart the consumer whenever it exits during the block, like systemd."""

        async def supervise() -> None:
            while True:
                await (await self._start()).wait()
                await asyncio.sleep(_PAUSE_S)

        task = asyncio.create_task(supervise(), name="supervisor")
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
            self.kill()
            if self._process is not None:
                await self._process.wait()

    def kill(self) -> None:
        """Kill the consumer if it is running."""
        if self._process is not None and self._process.returncode is None:
            self._process.kill()

    async def _start(self) -> asyncio.subprocess.Process:
        self._process = await asyncio.create_subprocess_exec(
            sys.executable, str(self._file), env=os.environ | self._settings
        )
        return self._process


async def open_shop(shop: Source, *options: str, **settings: str) -> dict[str, str]:
    """Set up the shop's tables and outbox, and return the relay's environment."""
    await shop.execute("CREATE TABLE invoice (order_id text, total int)")
    relay = environment(shop, **settings)
    code, out, err = await cdc("init", "--yes", *options, settings=relay)
    assert code == 0, out + err
    return relay


async def place(shop: Source, *orders: dict[str, Any]) -> None:
    """Emit the events of orders in one transaction."""
    connection = await shop.open()
    async with connection.transaction():
        for order in orders:
            await emit(connection, "order", order["key"], "placed", order)


async def invoices(shop: Source) -> int:
    """Count the invoices."""
    return int(await shop.value("SELECT count(*) FROM invoice"))
