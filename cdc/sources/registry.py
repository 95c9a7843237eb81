"""Selects the source that ``CDC_SOURCE`` names."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cdc.errors import SettingsError
from cdc.sinks import remedies_of
from cdc.sinks.stores.no_positions import NoPositions
from cdc.sources import switch
from cdc.sources.polling.kind import PollingSource
from cdc.sources.slot.kind import SlotSource
from cdc.wiring import relay_of, sink_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from cdc.relay.source_setup import SourceSetup
    from cdc.settings import Settings
    from cdc.sources.kind import SourceKind

_KINDS: Final[Mapping[str, type[SourceKind]]] = {
    "slot": SlotSource,
    "polling": PollingSource,
}


def source_of(settings: Settings) -> SourceKind:
    """Return the source that ``CDC_SOURCE`` names."""
    return _KINDS[settings.source](settings)


def setup_of(settings: Settings) -> SourceSetup:
    """Return the source's part of ``cdc check`` and ``cdc init``."""
    return source_of(settings).setup()


async def switch_source(
    settings: Settings, source: str, *, force: bool = False
) -> list[str]:
    """Switch to ``source``, regardless of ``CDC_SOURCE``; return what was done."""
    sink = sink_of(settings)
    if isinstance(sink.positions, NoPositions):
        raise SettingsError(
            "this sink stores no position, which a switch needs",
            hint="write to a file with CDC_JSONL__PATH=events.jsonl",
        )
    slot, polling = (
        relay_of(settings.model_copy(update={"source": name}))
        for name in ("slot", "polling")
    )
    async with remedies_of(sink):
        if source == "slot":
            return await switch.to_slot(slot, polling, sink)
        return await switch.to_polling(slot, polling, sink, force=force)
