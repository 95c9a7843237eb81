"""Describes the NATS sink to the sink registry."""

from typing import Final

from cdc.outbox import Template
from cdc.sinks.interface import NO_TASKS, Naming
from cdc.sinks.kind import Location, OutboxNaming, SinkKind
from cdc.sinks.nats.settings import NatsSettings
from cdc.sinks.nats.subjects import check_topic


def _naming(_settings: NatsSettings, outbox: OutboxNaming) -> Naming:
    return Naming(outbox.topic, check_topic, NO_TASKS)


def _check_template(text: str) -> None:
    parts = Template.parse(text).parts
    if wrong := check_topic("".join(fixed + "x" * bool(name) for fixed, name in parts)):
        raise ValueError(f"{text!r} does not produce a legal subject: {wrong}")


def _location(settings: NatsSettings) -> Location:
    return Location(",".join(sorted(settings.address.servers)), settings.stream)


KIND: Final = SinkKind(
    group="nats",
    settings=NatsSettings,
    naming=_naming,
    location=_location,
    check_topic=_check_template,
    takes_topic=True,
    sentences={"nats_lost_events": "{reason}"},
)
