"""``CDC_SLOT__READ_INTERVAL_S`` spaces out the reads of a busy slot."""

import asyncio
import time

from cdc.wal.pacing import BURST, MAX_INTERVAL_S
from tests.relays.to_file import FileRelay

EVENTS = 3 * BURST


async def test_busy_slot_is_read_once_per_interval(source_of, tmp_path):
    """Each commit waits for the previous event, and so needs a read of its own."""
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    ids = []

    async with shop.process(CDC_SLOT__READ_INTERVAL_S=str(MAX_INTERVAL_S)) as relay:
        await relay.streaming()
        began = time.monotonic()
        async with asyncio.timeout(60):
            for _ in range(EVENTS):
                ids.append(await source.insert_event())
                while shop.ids() != ids:  # noqa: ASYNC110 - sooner than eventually()
                    await asyncio.sleep(0.005)
        elapsed_s = time.monotonic() - began

    # Only a lower bound, which a slow machine cannot break.
    assert elapsed_s > (EVENTS - 2 * BURST) * MAX_INTERVAL_S
