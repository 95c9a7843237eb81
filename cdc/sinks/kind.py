"""How a built-in sink describes its settings and naming rules to the relay.

What the sink itself must do is defined in :mod:`cdc.sinks.interface`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Generic, NamedTuple, TypeVar

from cdc.setting_types import Group

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from cdc.sinks.interface import Naming

GroupT = TypeVar("GroupT", bound=Group)


class OutboxNaming(NamedTuple):
    """The outbox settings that a sink needs to name an event's destination."""

    topic: str
    has_headers_column: bool


class Location(NamedTuple):
    """Where a sink is, without credentials.

    Attributes:
        address: how the sink is reached. Two relays may reach the same sink at
            different addresses.
        target: the place within the sink, such as an exchange. Relays that share a sink
            always have the same target.

    """

    address: str
    target: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SinkKind(Generic[GroupT]):
    """What the relay knows about a built-in sink before it creates one.

    Every command imports the ``kind`` module of every sink, so those modules must not
    import a broker's client library, which may not be installed.

    Attributes:
        group: the name of the sink's settings group; ``kafka`` gives
            ``CDC_KAFKA__...``.
        settings: the model of that group.
        naming: a function that returns the rules for naming a row's destination.
        location: a function that returns where the configured sink is. Its result must
            stay the same across releases, because relays compare their locations.
        topic_setting: the setting that holds the destination's template.
        check_topic: raises ValueError for a ``CDC_OUTBOX__TOPIC`` that can never give
            a legal name.
        address_setting: the setting that locates the broker, if it is not a secret.
        table_defaults: settings that ``cdc init --table`` proposes for any table.
        topic_without_type: the topic template that ``cdc init --table`` proposes if the
            default template needs a type column and the table lacks that column.
        needs_unique_ids: whether the sink's receivers deduplicate by the event id
            alone.
        sentences: the console message template for each of the sink's log events.

    """

    group: str
    settings: type[GroupT]
    naming: Callable[[GroupT, OutboxNaming], Naming]
    location: Callable[[GroupT], Location]
    topic_setting: str = "CDC_OUTBOX__TOPIC"
    check_topic: Callable[[str], None] | None = None
    address_setting: str = ""
    table_defaults: Mapping[str, object] = field(default_factory=dict)
    topic_without_type: str = ""
    needs_unique_ids: bool = False
    sentences: Mapping[str, str] = field(default_factory=dict)
