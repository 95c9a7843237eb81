"""The one place that chooses between a replication slot and polling."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from cdc.errors import SettingsError
from cdc.sinks import Sink, remedies_of
from cdc.sinks.stores.position_file import NoPositions
from cdc.sources import switch
from cdc.sources.polling import replay
from cdc.sources.polling.adopt import adopt as adopt_polls
from cdc.sources.polling.probe import PollingProbe
from cdc.sources.polling.session import PollSession
from cdc.sources.polling.setup import PollingSetup
from cdc.sources.polling.watch import BacklogWatch
from cdc.sources.slot.adopt import adopt as adopt_slot
from cdc.sources.slot.backfill import BackfillingSession
from cdc.sources.slot.probe import SlotProbe
from cdc.sources.slot.replay import replay_unproven
from cdc.sources.slot.resnapshot import Resnapshot
from cdc.sources.slot.setup import ReplicationSetup
from cdc.sources.slot.watch import SlotWatch
from cdc.wiring import relay_of, sink_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from cdc.recovery.republishing import Progress
    from cdc.recovery.run import Replay
    from cdc.relay.attempt import Attempt
    from cdc.relay.leadership import RelayConfig
    from cdc.relay.monitoring import Monitoring, SourceWatch
    from cdc.relay.source_probe import SourceProbe
    from cdc.relay.source_setup import SourceSetup
    from cdc.settings import Settings

_Lines: TypeAlias = "Coroutine[Any, Any, list[str]]"


class SourceKind(NamedTuple):
    """Everything that differs between the sources."""

    session: type[Attempt]
    watch: Callable[[RelayConfig, Monitoring], SourceWatch]
    setup: Callable[[RelayConfig], SourceSetup]
    probe: Callable[[RelayConfig], SourceProbe]
    adopt: Callable[..., _Lines]
    replay_unproven: Callable[[Replay], Awaitable[Progress]]
    resnapshot: Callable[..., Resnapshot]
    switch_to: Callable[[RelayConfig, RelayConfig, Sink], _Lines]


_KINDS: Final = {
    "slot": SourceKind(
        session=BackfillingSession,
        watch=SlotWatch,
        setup=ReplicationSetup,
        probe=SlotProbe,
        adopt=adopt_slot,
        replay_unproven=replay_unproven,
        resnapshot=Resnapshot,
        switch_to=switch.to_slot,
    ),
    "polling": SourceKind(
        session=PollSession,
        watch=BacklogWatch,
        setup=PollingSetup,
        probe=PollingProbe,
        adopt=adopt_polls,
        replay_unproven=replay.replay_unproven,
        resnapshot=replay.refuse_resnapshot,
        switch_to=switch.to_polling,
    ),
}


def source_of(settings: Settings) -> SourceKind:
    """Return the source that ``CDC_SOURCE`` names."""
    return _KINDS[settings.source]


def setup_of(settings: Settings) -> SourceSetup:
    """Return the source's part of ``cdc check`` and ``cdc init``."""
    return source_of(settings).setup(relay_of(settings))


async def switch_source(settings: Settings, source: str) -> list[str]:
    """Switch to a source, whichever the settings name; return what was done."""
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
        return await _KINDS[source].switch_to(slot, polling, sink)
