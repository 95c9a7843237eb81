"""Which events are not given to the sink: refused ones, and those behind them."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeAlias

from cdc.outbox.event import Event, position_of
from cdc.parking.log import RefusedEvent, refuse, refuse_row
from cdc.parking.order import by_topic
from cdc.parking.rejections import Rejections

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from cdc.errors import MappingError
    from cdc.outbox.mapping import EventMapping
    from cdc.outbox.row import RowMapper, TransactionHeaders
    from cdc.parking.order import ParkedHead, Scope
    from cdc.wal.changes import Value

Policy: TypeAlias = Literal["stop", "park", "skip"]

BEHIND: Final = "an earlier event with its key is parked"
ASKED: Final = "an operator has parked it"


class ParkingSettings(NamedTuple):
    """The settings of a relay that concern rejected events.

    Attributes:
        parks_key: whether later events with the key of a parked one are parked, too.
        time_column: tells when a row was written.

    """

    relay: str
    mapping: EventMapping
    policy: Policy = "stop"
    parks_key: bool = True
    time_column: str = "created_at"


class Refusals:
    """Marks the events that the sink is not given, in the order of the stream.

    While nothing is parked and nothing refused it costs a look for each batch.

    Args:
        policy: what becomes of an event that cannot be delivered.
        parks_key: whether later events with its key are parked behind it.
        parked: by position, in order.
        ids: of those that may come again, by position. Another event has it when the
            outbox tables have changed.
        refused: by position, why the sink has refused an event, or that an operator
            wants it parked.
        limits: by topic, from which size of a value on an event is refused, too.
        is_there: tells whether an event was delivered before: it goes to the sink,
            which knows that, whatever limits and settings are now.
        scope: within which the sink orders the events of a key.

    """

    def __init__(  # noqa: PLR0913 - an argument a part
        self,
        policy: Policy = "stop",
        *,
        parks_key: bool = True,
        parked: Mapping[str, ParkedHead] | None = None,
        ids: Mapping[str, str] | None = None,
        refused: Mapping[str, str] | None = None,
        limits: Mapping[str, int] | None = None,
        is_there: Callable[[Event], bool] = lambda _event: False,
        scope: Scope = by_topic,
    ) -> None:
        self._scope = scope
        self._policy = policy
        self._parks_key = parks_key
        # Parked ones may come again. They stay as they are, also where they are: those
        # behind them must not be read before them.
        self._reasons = dict(refused or {}) | dict.fromkeys(parked or (), "")
        self._parked, self._ids = parked or {}, ids or {}
        self._newest = max(self._reasons, default="")
        self._limits = dict(limits or {})
        self._is_there = is_there
        self._unsorted = 0  # rows that are marked, and have not been sorted yet
        self._keys: dict[tuple[str | None, bytes], str] = {}
        self._held_keys: set[bytes] = set()
        self.hold(parked or {})

    def hold(self, parked: Mapping[str, ParkedHead]) -> None:
        """Take the parked events in place of those before; later ones stay behind."""
        self._keys.clear()
        self._held_keys.clear()
        for position, head in sorted(parked.items()):
            self._hold(head.topic, head.key, position)

    def _hold(self, topic: str | None, key: bytes | None, position: str) -> None:
        if self._parks_key and key is not None:
            # After a crash an event may be refused with later ones parked already.
            first = self._keys.get((topic, key), position)
            self._keys[topic, key] = min(first, position)
            self._held_keys.add(key)

    def refuse_row(
        self,
        mapper: RowMapper,
        values: Sequence[Value],
        headers: TransactionHeaders,
        ordinal: int,
        error: MappingError,
    ) -> RefusedEvent:
        """Return what stands for a row that cannot be an event.

        Raises the error, with the row's position, when that is to stop the relay.
        """
        ours = headers.of(ordinal)
        error.event_position = position = position_of(ours)
        if self._policy == "stop" and position not in self._reasons:
            raise error
        self._unsorted += 1
        return refuse_row(mapper, values, ours, headers.timestamp_ms, str(error))

    def forget_limits(self) -> None:
        """Give large events to the sink again: somebody may have raised its limit."""
        self._limits.clear()

    def too_large(self, event: Event) -> str | None:
        """Return why an event's size rules it out; None if it has to be tried."""
        return Rejections(limits=self._limits).too_large(event)

    @property
    def is_needed(self) -> bool:
        """Whether events have to be sorted."""
        return bool(self._keys or self._reasons or self._unsorted or self._limits)

    def sort(self, events: Sequence[Event]) -> list[Event]:
        """Return all events in their order, marked where they are not delivered."""
        if self._reasons and events and position_of(events[0].headers) > self._newest:
            self._reasons.clear()  # none of them can come any more
        if self._reasons:
            return [self._sorted(event) for event in events]
        keys, limit = self._held_keys, min(self._limits.values(), default=sys.maxsize)
        return [
            self._sorted(one)
            if one.key in keys or one.size_bytes >= limit or not one.topic
            else one
            for one in events
        ]

    def _sorted(self, event: Event) -> Event:
        position = position_of(event.headers)
        reason = self._reason(event, position)
        if isinstance(event, RefusedEvent):
            self._unsorted -= 1
            refused = event
        elif reason is None:
            return event
        elif reason == BEHIND:
            return refuse(event, BEHIND, is_behind=True)
        else:
            refused = refuse(event, reason)
        if reason == "":
            refused.reason = ""
        elif self._policy == "skip" and reason != ASKED:
            refused.is_skipped = True
        else:
            self._hold(refused.head(self._scope).topic, refused.key, position)
        return refused

    def _reason(self, event: Event, position: str) -> str | None:
        """Return why an event is not delivered; empty for one that is parked."""
        reason = self._reasons.get(position)
        if reason == "" and not self._is_parked(event, position):
            reason = None
        # Where a refused event stops the relay, it parks none that nobody has named.
        if reason is None and self._limits and self._policy != "stop":
            reason = self.too_large(event)
        if reason is None and any(first < position for first in self._firsts(event)):
            reason = BEHIND
        return None if reason and self._is_there(event) else reason

    def _is_parked(self, event: Event, position: str) -> bool:
        """Tell whether the parked event of a position is this one.

        Two tables may have the same number as an id. What was a row without a topic may
        have been given its key by other settings since.
        """
        head = self._parked.get(position)
        if head is not None and head.topic is not None and head.key != event.key:
            return False
        return self._ids.get(position, event.event_id) == event.event_id

    def _firsts(self, event: Event) -> list[str]:
        """Return where events are parked that have to come before this one."""
        if event.key is None:
            return []
        # A row whose topic nobody can tell may be for any.
        scope = event.topic and self._scope(event.topic, event.headers)
        firsts = [self._keys.get((topic, event.key)) for topic in (scope, None)]
        return [first for first in firsts if first is not None]
