"""Reads a test's outbox table through the snapshot reader."""

from contextlib import aclosing, asynccontextmanager
from typing import Any
lazy from collections.abc import AsyncIterator

from pydantic import SecretStr

from cdc.table.snapshot.bounds import Bounds
from cdc.table.snapshot.reader import Snapshot, open_snapshot
from walferry_base.postgres import Target, connect
lazy from cdc.outbox import Event
lazy from cdc.relay.config import RelayConfig

OURS = {
    *("cdc.position", "cdc.xid", "cdc.last", "cdc.committed"),
    *("cdc.created", "cdc.replay"),
}


@asynccontextmanager
async def opened(
    relay: RelayConfig, name: str | None = None, *, dsn: str | None = None
) -> AsyncIterator[Snapshot]:
    """Open a snapshot of a test's database on a separate connection."""
    target = relay.target if dsn is None else Target(dsn=SecretStr(dsn))
    async with (
        await connect(target) as connection,
        open_snapshot(connection, name) as snapshot,
    ):
        yield snapshot


async def events_of(
    snapshot: Snapshot, relay: RelayConfig, bounds: Bounds, **options: Any
) -> list[Event]:
    """Return the rows within the bounds as events, and check the surveyed count.

    Options are passed to ``Snapshot.events``.
    """
    options = {"run_id": "r-1"} | options
    events: list[Event] = []
    reading = snapshot.events(relay.source, relay.mapping, bounds, **options)
    async with aclosing(reading) as pieces:
        async for piece in pieces:
            events += piece
    counted = await snapshot.count(relay.source, relay.mapping, bounds)
    assert counted == len(events)
    return events


async def replayed(
    relay: RelayConfig, bounds: Bounds | None = None, **options: Any
) -> list[Event]:
    """Return the rows within the bounds, from a new snapshot."""
    async with opened(relay) as snapshot:
        return await events_of(snapshot, relay, bounds or Bounds(), **options)


def keys(events: list[Event]) -> list[str]:
    """Return the events' keys as text."""
    return [(event.key or b"").decode() for event in events]


def without_marks(event: Event) -> tuple[object, ...]:
    """Return the parts of an event that do not depend on how it was read."""
    headers = [pair for pair in event.headers if pair[0] not in OURS]
    return (*event[:4], headers, event.partition_key)
