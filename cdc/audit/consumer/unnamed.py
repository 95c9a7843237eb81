"""Judges the types that ``--type`` omits, but that the consumer has applied.

Suppose that it applied refunds until Monday, and lacks Tuesday's. If it has applied
Wednesday's, Tuesday's were missed, as in a rollback that is over. If not, the type has
lapsed: it may be retired, and a replay would only be ignored again. What it lacks from
before its first application was ignored on purpose.
"""

from collections import Counter
from collections.abc import Iterator
from typing import IO, Final, NamedTuple

import orjson

from cdc.audit.consumer.verdicts import Effect
from cdc.errors import RequirementMissing
from cdc.outbox.routes import Route
from walferry_base.units import iso_time

_SECOND_MS: Final = 1000


class Judged(NamedTuple):
    """A row's verdict. ``table`` is None if the relay has only one."""

    effect: Effect
    route: Route | None
    table: str | None
    event_id: str
    time_ms: int | None


class UnnamedTypes:
    """Keeps rows in a temporary ``file``, since most may be of ignored types."""

    def __init__(self, file: IO[bytes], grace_ms: int) -> None:
        self._file, self._grace_ms = file, grace_ms
        self._handled: dict[Route, tuple[int, int]] = {}
        self._lapsed = Counter[Route]()

    def note_applied(self, route: Route, time_ms: int | None, taken_ms: int) -> None:
        """Widen the period in which the consumer has handled a type.

        It begins by the inbox's time, because a replay of an old row says nothing about
        that row's day. It ends by the row's, because a consumer that is behind says
        nothing about the rows that it has not reached.
        """
        written_ms = min(time_ms or taken_ms, taken_ms)
        first, last = self._handled.get(route, (taken_ms, written_ms))
        self._handled[route] = min(first, taken_ms), max(last, written_ms)

    def note_absent(self, row: Judged) -> None:
        """Keep a row that the inbox lacks, until its type's period is known."""
        if row.route and row.time_ms is not None:
            self._file.write(orjson.dumps([*row.route, row.effect, *row[2:]]) + b"\n")

    def due(self) -> Iterator[Judged]:
        """Yield the absent rows that count, once all rows have been noted."""
        self._file.seek(0)
        for line in self._file if self._handled else ():
            name, topic, effect, table, event_id, time_ms = orjson.loads(line)
            route = Route(name, topic)
            if route not in self._handled or time_ms <= self._handled[route][0]:
                continue
            # While a release retires a type, the old instances still apply some events.
            is_late = time_ms >= self._handled[route][1] - self._grace_ms
            if effect == Effect.NOT_RECORDED and is_late:
                self._lapsed[route] += 1
            else:
                yield Judged(Effect(effect), route, table, event_id, time_ms)

    def lapse(self) -> RequirementMissing | None:
        """Return the error for the types that have lapsed; call it after ``due()``."""
        if not self._lapsed:
            return None
        periods = [self._handled[route] for route in self._lapsed]
        first_ms = min(first for first, _ in periods)
        after_ms = max(last for _, last in periods) + _SECOND_MS
        counts = (f"{n:,} of {route}" for route, n in sorted(self._lapsed.items()))
        return RequirementMissing(
            "the consumer lacks the newest events of types that it used to apply: "
            + ", ".join(counts),
            hint="after a rollback, restore the handler; then add its --type and"
            f" --since {iso_time(first_ms)} to get the replay. If you have retired the"
            f" type, this ends by itself once --since has passed {iso_time(after_ms)}",
        )
