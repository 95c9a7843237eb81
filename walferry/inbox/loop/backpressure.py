"""Keeps a backlog in the broker, instead of in Postgres. Does no I/O.

A *source* is what a broker can pause: a Kafka topic, or a whole queue. The other
sources go on, as they may have what its events need. There are two reasons to pause:

- Nearly all of its events fail. It pauses after each further failure, for as long as
  that event's attempts take.
- Too many events wait behind retries. They get only part of the time, and while any
  remain, their keys' new events are stored as well. So it pauses until they are gone,
  or until twice as many are applied as were added. Parked keys do not count.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final

MAX_WAITING: Final = 500
PATIENCE_S: Final = 30.0
"""How long a source waits for stored events without any of them being applied."""

_MAX_FAILED: Final = 50
# A queue cannot pause one topic, so it gets past a failing import instead.
_MAX_FAILED_IN_QUEUE: Final = 5000
# One applied event makes up for this many failures, so the limit is reached only while
# more than nine in ten fail.
_WEIGHT: Final = 10


@dataclass(slots=True)
class _Source:
    failed: int = 0
    failed_at: float = -inf
    added: int = 0  # stored behind an earlier event, since the last pause
    to_apply: int = 0  # from the table, before the pause ends
    progress_at: float = -inf


class Backpressure:
    """Decides which sources to pause, from what became of their messages."""

    def __init__(
        self,
        pause_s: float,
        source_of: Callable[[str], str],
        *,
        mixes_topics: bool = False,
    ) -> None:
        self._limit = _MAX_FAILED_IN_QUEUE if mixes_topics else _MAX_FAILED
        self._pause_s = pause_s
        self._source_of = source_of
        self._sources = defaultdict[str, _Source](_Source)

    def note(self, topic: str, result: str, now: float) -> None:
        """Take in the result of a new message."""
        name = self._source_of(topic)
        if result == "retrying":
            source = self._sources[name]
            source.failed, source.failed_at = min(source.failed + 1, self._limit), now
        elif result == "waiting":
            self._sources[name].added += 1
        elif result == "applied" and name in self._sources:
            source = self._sources[name]
            source.failed = max(source.failed - _WEIGHT, 0)

    def note_retried(self, topic: str, now: float) -> None:
        """Take in that a stored message was applied."""
        self.note(topic, "applied", now)
        source = self._sources[self._source_of(topic)]
        source.to_apply, source.progress_at = max(source.to_apply - 1, 0), now

    def note_none_stored(self, since: float) -> None:
        """Forget the failures before ``since``: their events are all gone."""
        for source in self._sources.values():
            if source.failed_at < since:
                source.failed = 0

    def needs_count(self) -> bool:
        """Return whether :meth:`note_waiting` could begin or end a pause."""
        return any(
            source.added >= MAX_WAITING or source.to_apply
            for source in self._sources.values()
        )

    def note_waiting(self, by_topic: Mapping[str, int], now: float) -> None:
        """Take in how many stored messages wait behind retries."""
        waiting = Counter[str]()
        for topic, count in by_topic.items():
            waiting[self._source_of(topic)] += count
        for name, source in self._sources.items():
            source.added = min(source.added, waiting[name])
            if source.added >= MAX_WAITING:
                source.to_apply, source.added = 2 * source.added, 0
                source.progress_at = now
            elif not waiting[name] or now - source.progress_at > PATIENCE_S:
                source.to_apply = 0

    def reasons(self) -> dict[str, str]:
        """Return the sources that are slowed down, each with the reason."""
        return {
            name: "many of its events wait behind retries"
            if source.to_apply
            else "nearly all of its events fail"
            for name, source in self._sources.items()
            if source.to_apply or source.failed == self._limit
        }

    def paused(self, now: float) -> set[str]:
        """Return those of them whose next message must wait."""
        return {
            name
            for name, source in self._sources.items()
            if source.to_apply
            or (source.failed == self._limit and now < source.failed_at + self._pause_s)
        }
