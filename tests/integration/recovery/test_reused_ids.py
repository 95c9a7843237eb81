"""A restored volume reuses event ids and transaction ids."""

import asyncio
from contextlib import asynccontextmanager
lazy from collections.abc import AsyncIterator, Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.to_file import FileRelay
from tests.servers.postgres_copies import cold_copy
from tests.waiting import eventually
lazy from cdc.local import LocalPostgres
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres

TABLE = """
CREATE TABLE outbox (
    id {id}, aggregatetype text, aggregateid text, type text, payload jsonb,
    headers jsonb, created_at timestamptz DEFAULT now()
)
"""
IDS = {
    "bigserial": "bigserial PRIMARY KEY",
    "number as text": "text PRIMARY KEY DEFAULT nextval('numbers')::text",
    "uuid as text": "text PRIMARY KEY DEFAULT gen_random_uuid()::text",
}
MANY = "INSERT INTO noise SELECT generate_series(1, 100)"


class Restored:
    """A relay whose server was replaced by an earlier copy.

    Attributes:
        shop: the relay, pointed at the copy.
        new: the ids of rows written on the copy. Some have transaction ids that the old
            server had used too, and some have later ones.

    """

    def __init__(self, shop: FileRelay, new: list[str]) -> None:
        self.shop = shop
        self.new = new

    def published(self) -> list[str]:
        """Return the ids of the new rows that were published."""
        return [one["id"] for one in self.shop.events() if one["key"] == "new"]


@asynccontextmanager
async def restored(
    source: Source, server: LocalPostgres, path: Path, table: str
) -> AsyncIterator[Restored]:
    """Run a relay, restore an earlier copy of its server, and write to the copy.

    The copy has no slot, and its LSN and transaction ids are past the relay's position.
    """
    await source.execute("CREATE SEQUENCE numbers")
    await source.execute("CREATE TABLE noise (i int)")
    await source.create_outbox(table)
    shop = FileRelay(source=source, path=path)
    await shop.run_once()
    await source.disconnect()
    await asyncio.to_thread(server.stop)
    copy = cold_copy(server)
    await asyncio.to_thread(server.start)
    async with shop.process() as relay:
        await relay.streaming()
        newest = int(await source.value("SELECT pg_current_xact_id()::text"))

        async def has_moved() -> bool:
            # The horizon advances only once an event follows a sample.
            await shop.has(await source.insert_event(key="lost with the volume"))
            return (shop.position().coverage.horizon or 0) > newest + 3

        await eventually(has_moved, 30.0, what="the horizon has moved")
        assert await relay.stop() == 0
    await source.disconnect()
    await asyncio.to_thread(server.stop)
    with copy:
        there = shop.on(copy)
        try:
            await there.source.drop_slot()
            new = [await there.source.insert_event(key="new") for _ in range(3)]
            for _ in range(100):
                await there.source.execute(MANY)
            new += [await there.source.insert_event(key="new") for _ in range(3)]
            yield Restored(there, new)
        finally:
            await there.source.disconnect()


@pytest.mark.parametrize("kind", IDS)
@pytest.mark.slow
async def test_id_reused_after_a_restore_does_not_count_as_published(
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
    tmp_path: Path,
    kind: str,
) -> None:
    """Nothing is automatic; the printed command publishes every row."""
    server = private_postgres("18")
    source = await source_of(server=server)
    table = TABLE.format(id=IDS[kind])
    async with restored(source, server, tmp_path / "events", table) as found:
        shop = found.shop
        before = shop.events()
        async with shop.process(CDC_ON_SLOT_LOSS="resnapshot") as relay:
            line = await relay.logged(event="giving_up")
            assert "history has diverged" in line["reason"]
            assert shop.events() == before

            await shop.follow(line["remedy"])

            await relay.streaming()
            await shop.has(await shop.source.insert_event(key="later"))
            assert len([one for one in relay.log if one["event"] == "recovering"]) == 1
            assert await relay.stop() == 0
        assert sorted(found.published()) == sorted(found.new)
        # Events are not duplicated if their ids cannot have been reused.
        repeated = len(shop.ids()) - len(set(shop.ids()))
        assert (repeated == 0) == kind.startswith("uuid")
