"""The record, kept in Postgres, of the appends that Redis has acknowledged.

A Redis that restarts empty looks like a new one, so lost writes can only be detected
with a record that is stored elsewhere. This module does no I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

_MAX_TOPICS: Final = 50
"""Topics come from rows, and the stored position has to stay small."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Watermark:
    """How far Redis has acknowledged a relay's appends.

    An *append* writes one chunk of events. Appends are numbered consecutively, and
    Redis keeps the latest number too. If its number is lower than ours, it has lost
    writes.

    Attributes:
        state_id: part of the name of the relay's state in Redis.
        serial: the number of the last append.
        topics: the number of the last append to each of the most recent topics.
        run_id: identifies the server process that ``replicas`` describes.
        replicas: how many replicas it had. A relay that starts during a failover could
            not otherwise tell that one is missing.

    """

    state_id: str
    serial: int = 0
    topics: dict[str, int] = field(default_factory=dict)
    run_id: str = ""
    replicas: int = 0

    def after(self, serial: int, topics: Iterable[str]) -> Watermark:
        """Return a copy that records that append number ``serial`` wrote ``topics``."""
        known = self.topics | dict.fromkeys(topics, serial)
        if len(known) > _MAX_TOPICS:
            known = dict(sorted(known.items(), key=lambda item: item[1])[-_MAX_TOPICS:])
        return replace(self, serial=serial, topics=known)

    def lost_topics(self, serial: int) -> list[str]:
        """Return the topics whose acknowledged events Redis has lost.

        ``serial`` is the number of the last append that Redis still has. Every topic
        that was written by a later append has lost events. Only the ``_MAX_TOPICS``
        most recent topics are known.
        """
        return [topic for topic, last in self.topics.items() if last > serial]

    def rewound(self, serial: int) -> Watermark:
        """Return the watermark without the appends whose number is above ``serial``."""
        topics = {topic: min(last, serial) for topic, last in self.topics.items()}
        return replace(self, serial=min(self.serial, serial), topics=topics)
