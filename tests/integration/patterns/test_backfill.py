"""The backfill in examples/ commits in batches, and is resumable."""

import asyncio
import os
import sys

import pytest

from docs.lists import ROOT
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.services.patterns import blocked

pytestmark = pytest.mark.postgres

PROGRAM = ROOT / "examples" / "backfill.py"
ORDERS = """
CREATE TABLE orders (id int PRIMARY KEY, currency text);
INSERT INTO orders SELECT generate_series(1, 5100)
"""


async def start_job(database):
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-Werror", PROGRAM),
        env=os.environ | {"DATABASE_URL": database.dsn},
    )


async def test_interrupted_backfill_emits_once_for_each_order(source_of, tmp_path):
    database = await source_of()
    await database.create_outbox()
    await database.execute(ORDERS)
    relay = FileRelay(source=database, path=tmp_path / "events.jsonl")

    async with relay.process() as process, await connect(database.dsn) as checkout:
        await process.streaming()
        async with checkout.transaction():
            await checkout.execute("UPDATE orders SET currency = 'CHF' WHERE id = 5050")
            job = await start_job(database)
            try:
                await blocked(database)  # in its second batch
                await relay.has(await database.insert_event(key="between"))
            finally:
                job.kill()
                await job.wait()
        assert await (await start_job(database)).wait() == 0
        await relay.has(await database.insert_event(key="after"))

    keys = [event["key"] for event in relay.events()]
    assert (keys.pop(), keys.pop(5000)) == ("after", "between")
    assert sorted(map(int, keys)) == [key for key in range(1, 5101) if key != 5050]
    assert await database.value("SELECT currency FROM orders WHERE id = 5050") == "CHF"
