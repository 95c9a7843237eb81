"""The events that a relay knows, or must assume, to be lost."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from cdc.position.record import LostTopic

if TYPE_CHECKING:
    from collections.abc import Mapping

    from cdc.position.record import Position

LOST_TOPIC_ALARM_MS: Final = 86_400_000
"""The relay cannot detect that a lost topic was refilled, so the alarm expires."""


class Loss(Protocol):
    """A stored record of events that may never reach their consumers."""

    @property
    def text(self) -> str:
        """What may be lost."""
        ...

    @property
    def remedy(self) -> str:
        """What to do, and how the alarm is cleared."""
        ...


def lost_topics(
    position: Position | None, noticed: Mapping[str, int], now_ms: float
) -> tuple[LostTopic, ...]:
    """Return the stored and the newly noticed lost topics whose alarm is active."""
    stored = position.recovery.lost_topics if position else ()
    return tuple(
        LostTopic(topic, at_ms)
        for topic, at_ms in sorted({**dict(stored), **noticed}.items())
        if now_ms - at_ms < LOST_TOPIC_ALARM_MS
    )


def with_lost_topics(
    position: Position, noticed: Mapping[str, int], now_ms: float
) -> Position:
    """Return the position with new lost-topic alarms, and without expired ones."""
    return position.with_recovery(lost_topics=lost_topics(position, noticed, now_ms))


def inherit_lost_topics(new: Position, old: Position) -> Position:
    """Return a new epoch's first position, with the previous one's lost-topic alarms.

    They describe the sink, so a change of source or server does not resolve them.
    """
    return new.with_recovery(lost_topics=old.recovery.lost_topics)


def known_losses(position: Position, now_ms: float) -> list[Loss]:
    """Return the losses whose alarms have not been cleared."""
    losses = position.recovery.outage, position.polling.deleted_rows
    current: list[Loss] = [one for one in losses if one is not None]
    return [*current, *lost_topics(position, {}, now_ms)]
