"""Runs a relay session inside the test process, where its components are accessible."""

import asyncio
from contextlib import asynccontextmanager
from typing import Any, cast
lazy from collections.abc import AsyncIterator

from pydantic import SecretStr

from cdc.errors import DecodingFailed
from cdc.outbox import DEFAULT_TOPIC, Columns, EventMapping, TableName, Template
from cdc.relay.config import RelayConfig
from cdc.runtime.relay_states import State
from cdc.runtime.runtime_state import RuntimeState
from cdc.sources.slot.streaming.context import SlotContext
from cdc.sources.slot.streaming.session import SlotSession
from cdc.table.catalog.source_config import SourceConfig
from cdc.testing import MemoryPositions
from tests.waiting import eventually
from walferry_base.postgres import Target
lazy from cdc.sinks import PositionStore, Sink
lazy from tests.servers.postgres import Source

OUTBOX = (TableName("public", "outbox"),)


def relay_source(
    source: Source,
    *,
    dsn: str | None = None,
    tables: tuple[TableName, ...] = OUTBOX,
    columns: Columns | None = None,
    topic: str = DEFAULT_TOPIC,
    record_headers: tuple[tuple[str, Template], ...] = (),
    **options: Any,
) -> RelayConfig:
    """Return the relay's source configuration for a test's database."""
    mapping = EventMapping(
        columns=columns or Columns(headers=("headers",)),
        topic=Template.parse(topic),
        record_headers=record_headers,
    )
    return RelayConfig(
        name=f"relay of {source.slot}",
        target=Target(dsn=SecretStr(dsn or source.dsn)),
        source=SourceConfig(
            slot=source.slot,
            plugin=source.plugin,
            publication=source.publication,
            tables=tables,
            required_columns=mapping.required_columns(),
        ),
        mapping=mapping,
        status_interval_s=options.pop("status_interval_s", 1.0),
        grace_s=options.pop("grace_s", 5.0),
        **options,
    )


@asynccontextmanager
async def running(
    source: RelayConfig,
    sink: Sink,
    runtime: RuntimeState | None = None,
    store: PositionStore | None = None,
    *,
    streaming: bool = True,
) -> AsyncIterator[SlotSession]:
    """Run a session during the block, then stop it gracefully.

    An error that ends the session early is raised when the block exits.
    """
    started = asyncio.Event()
    cast("Any", sink).positions = store or MemoryPositions()

    def on_state(state: State, _reason: str) -> None:
        if state is State.STREAMING:
            started.set()

    context = SlotContext(
        source, sink, runtime or RuntimeState(), gives_way=False, streaming=streaming
    )
    session = SlotSession(context, on_state=on_state, cutoff=None)
    task = asyncio.create_task(session.run(), name="relay session")
    try:
        await eventually(
            lambda: started.is_set() or task.done(), 20.0, what="the session streams"
        )
        if task.done():
            await task
        yield session
        # A session that is stopped leaves a decoding error for the next one to report.
        if not isinstance(session.stream.failure, DecodingFailed):
            session.stop()
        async with asyncio.timeout(15):
            await task
    finally:
        if not task.done():
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
