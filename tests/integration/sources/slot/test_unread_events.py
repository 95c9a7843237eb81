"""The search for waiting events uses one copy of the slot at a time."""

import os
import signal
from contextlib import suppress

import pytest

from cdc.settings import Settings
from cdc.sources.slot.queries.unread import UnreadEvents
from cdc.wiring import relay_of
from tests.waiting import eventually
from walferry_base.errors import SlotBusy
from walferry_base.lsn import ZERO

pytestmark = pytest.mark.postgres

COPIES = "SELECT active_pid FROM pg_replication_slots WHERE temporary"


async def test_search_waits_for_the_backend_of_an_abandoned_search(
    source_of, private_postgres
):
    """A backend that decodes a huge row notices neither a cancel nor a disconnect."""
    source = await source_of("18", server=private_postgres("18"))
    await source.create_outbox()
    slot = {"name": source.slot, "publication": source.publication}
    settings = Settings(sink="jsonl", postgres={"dsn": source.dsn}, slot=slot)
    unread = UnreadEvents(relay_of(settings))

    async def finds_event():
        with suppress(SlotBusy):
            await unread.search(ZERO)
        return unread.oldest_at_s

    assert not await finds_event()
    backend = await source.value(COPIES)
    os.kill(backend, signal.SIGSTOP)
    try:
        for _ in range(2):
            await unread.close()
            await finds_event()
            assert await source.fetch(COPIES) == [{"active_pid": backend}]
    finally:
        os.kill(backend, signal.SIGCONT)

    await source.insert_event()
    await eventually(finds_event)
    await unread.close()
