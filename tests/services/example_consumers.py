"""Runs the consumers in ``examples/``, with a shop that emits orders for them."""

import asyncio
import os
import sys
from contextlib import asynccontextmanager, suppress
from typing import Any
lazy from collections.abc import AsyncIterator
lazy from pathlib import Path

from docs.lists import ROOT
from tests.relays.process import cdc, environment
from tests.services.transactions import uri
from walferry import emit
lazy from tests.servers.postgres import Source

EXAMPLES = {
    path.stem: path.read_text("utf-8")
    for path in sorted((ROOT / "examples" / "consumers").glob("*.py"))
}
WITH_KAFKA = [name for name in EXAMPLES if "KAFKA" in EXAMPLES[name]]
WITH_RABBITMQ = [name for name in EXAMPLES if name not in WITH_KAFKA]

_PAUSE_S = 1.0
# What manage.py and the uvicorn command would do.
_LAUNCHERS = {
    "with_django": """
import django.conf, psycopg.conninfo
options = psycopg.conninfo.conninfo_to_dict(os.environ["DATABASE_URL"])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname")}
django.conf.settings.configure(DATABASES={"default": database | {"OPTIONS": options}})
django.setup()
Command().run_from_argv(["manage.py", "bill"])
""",
    "with_fastapi": """
import signal, uvicorn
signal.signal(signal.SIGTERM, lambda *_: None)  # uvicorn raises it again at its end
uvicorn.run(app, host="127.0.0.1", port=0)
""",
}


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
        text = EXAMPLES[example] + _LAUNCHERS.get(example, "")
        # Five attempts would take 15 s.
        text = text.replace('Inbox("billing"', 'Inbox("billing", attempts=2')
        text = text.replace('"billing"', f'"{name}"').replace(
            "outbox.event.order", name
        )
        # Otherwise a killed consumer keeps its partitions for 45 s.
        text = text.replace('"group.id"', '"session.timeout.ms": 6000, "group.id"')
        scheme = "postgresql+asyncpg" if "sqlalchemy" in text else "postgresql"
        self._file = folder / "example.py"
        self._file.write_text(text, "utf-8")
        self._settings = {"DATABASE_URL": uri(shop.dsn, scheme), **broker}
        self._process: asyncio.subprocess.Process | None = None

    @asynccontextmanager
    async def running(self, *, stops_cleanly: bool = False) -> AsyncIterator[None]:
        """Run the consumer during the block, then kill it or send it SIGTERM."""
        process = await self._start()
        try:
            yield
            assert process.returncode is None, "the example has ended"
            if stops_cleanly:
                process.terminate()
                assert await asyncio.wait_for(process.wait(), 30) == 0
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


async def place(
    shop: Source, *orders: dict[str, Any], kind: str = "OrderPlaced"
) -> None:
    """Emit the events of orders in one transaction."""
    connection = await shop.open()
    async with connection.transaction():
        for order in orders:
            await emit(connection, "order", order["key"], kind, order)


async def invoices(shop: Source) -> int:
    """Count the invoices."""
    return int(await shop.value("SELECT count(*) FROM invoice"))
