"""Decides whether a copy of an event belongs to the aggregates to erase. Does no I/O.

An event carries its key but not its aggregate type, and order 42 must survive the
erasure of customer 42. Two things can tell the type: the event's outbox row, if it
still exists, and its topic. Where they are silent or disagree, the copy is left to the
operator.
"""

import enum
import re
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from cdc.errors import MappingError, RequirementMissing
from cdc.outbox.fields import Binder
from cdc.outbox.topic import escaped
from cdc.parking.outcomes import is_unique
lazy from cdc.outbox import EventMapping, TableName
lazy from cdc.wal.changes import Column

_EITHER: Final = frozenset({True, False})


class Place(enum.StrEnum):
    """Where an event is kept. The values appear in ``--json``."""

    DELAYED = "delayed"
    PARKED = "parked"
    SKIPPED = "skipped"
    STORED = "stored"
    OUTBOX = "outbox"


class Copy(NamedTuple):
    """An event that the relay has parked or skipped, or that an inbox has stored.

    Attributes:
        owner: the name of the relay or the consumer.
        name: what the owner calls it: its position, or its id in the inbox.
        event_id: the id of its outbox row.
        key: the key as it was sent, in the record's key format.
        event_type: empty if unknown.
        topic: empty if unknown.
        inbox: the database and the schema of a stored event.

    """

    place: Place
    owner: str
    name: str
    event_id: str
    key: bytes | None
    event_type: str
    topic: str
    inbox: tuple[str, str] | None = None


class Layout(NamedTuple):
    """The columns of an outbox that say which aggregate a row belongs to.

    Attributes:
        aggregate_type: None if there is no such column. The table's name is then the
            type of all its rows, as in a topic.

    """

    table: TableName
    aggregate_type: str | None
    key: str
    event_type: str | None

    @classmethod
    def of(
        cls, mapping: EventMapping, table: TableName, columns: Collection[str]
    ) -> Layout:
        """Find the mapped columns; raise RequirementMissing if there is no key."""
        roles = mapping.columns
        key = _first(roles.key, columns)
        if key is None:
            raise RequirementMissing(
                f"{table} has no key column, so its rows belong to no aggregate",
                hint="name it in CDC_OUTBOX__COLUMNS__KEY",
            )
        aggregate_type = _first(roles.aggregate_type or ("aggregatetype",), columns)
        return cls(table, aggregate_type, key, _first(roles.type, columns))

    def can_hold(self, aggregate_type: str) -> bool:
        return self.aggregate_type is not None or self.table.name == aggregate_type


class Ownership:
    """Tells the copies of some aggregates from those of others with the same keys.

    Describe each outbox with :meth:`add_outbox`, and its rows with :meth:`add_row`.

    Attributes:
        keys: the aggregates' keys, by the bytes with which they can have been sent.
        unique_ids: the ids of their rows, as far as no other event can have the same.

    """

    def __init__(
        self, mapping: EventMapping, aggregate_type: str, keys: Iterable[str]
    ) -> None:
        self._mapping = mapping
        self._aggregate_type = aggregate_type
        self._given = list(keys)
        self._layouts: list[Layout] = []
        self._key_types: set[object] = set()
        self._rows: dict[tuple[str, str], set[tuple[str, bool]]] = {}
        # A consumer's deserializer can undo the key format.
        self.keys = {key.encode(): key for key in self._given}
        self.unique_ids: set[str] = set()

    def add_outbox(self, layout: Layout, columns: Sequence[Column]) -> None:
        """Learn how an outbox's keys are encoded, and which topics it can have."""
        self._layouts.append(layout)
        field = Binder(self._mapping, columns, layout.table).fields().key
        if columns[field.at].type not in self._key_types:
            self._key_types.add(columns[field.at].type)
            encoder = field._replace(at=0)
            for key in self._given:
                with suppress(MappingError):  # no bytea is printed like that
                    self.keys[encoder.read([key.encode()])] = key

    def add_row(
        self, event_id: str, key: str, event_type: str, *, is_theirs: bool
    ) -> None:
        """Learn of a row with one of the keys, and whether it has their type too."""
        if is_theirs and is_unique(event_id):
            self.unique_ids.add(event_id)
        else:
            self._rows.setdefault((event_id, key), set()).add((event_type, is_theirs))

    def needs_row(self, copy: Copy) -> bool:
        """Return whether another aggregate's row could change :meth:`is_theirs`."""
        if copy.key not in self.keys or copy.event_id in self.unique_ids:
            return False
        return not is_unique(copy.event_id) or self.is_theirs(copy) is None

    def is_theirs(self, copy: Copy) -> bool | None:
        """Return whether a copy belongs to one of the aggregates; None if unknown."""
        if copy.event_id in self.unique_ids:
            return True
        if copy.key not in self.keys:
            return False
        key = self.keys[copy.key]
        by_row = {
            is_theirs
            for event_type, is_theirs in self._rows.get((copy.event_id, key), ())
            if event_type == copy.event_type or not (event_type and copy.event_type)
        }
        by_topic = {
            answer
            for layout in self._layouts
            for answer in self._by_topic(layout, copy, key)
        }
        answers = (by_row or _EITHER) & (by_topic or _EITHER)
        return True in answers if len(answers) == 1 else None

    def _by_topic(self, layout: Layout, copy: Copy, key: str) -> Collection[bool]:
        """Return whether an outbox's rows with the copy's topic can be theirs, or not.

        The result has both answers if the topic is ambiguous, and none if no row of
        that outbox can have it.
        """
        wanted = self._aggregate_type

        def match(*, of_type: str, of_others: str) -> re.Match[str] | None:
            pattern = self._pattern(layout, copy, key, of_type, of_others)
            return re.fullmatch(pattern, copy.topic, re.DOTALL) if copy.topic else None

        longest = match(of_type="(.*)", of_others=".*?")
        if longest is None:
            return ()
        if layout.aggregate_type is None:
            return (layout.can_hold(wanted),)
        exactly = f"(?:{re.escape(wanted)}|{re.escape(escaped(wanted))})"
        if not match(of_type=exactly, of_others=".*"):
            return (False,)
        # In {aggregatetype}.{region}, "order.item.eu" may be of the type "order.item".
        shortest = match(of_type="(.*?)", of_others=".*") or longest
        is_certain = longest.groups() and longest.groups() == shortest.groups()
        return (True,) if is_certain else _EITHER

    def _pattern(
        self, layout: Layout, copy: Copy, key: str, of_type: str, of_others: str
    ) -> str:
        """Return the topic template as a regular expression, filled in from a copy."""
        mapping = self._mapping
        template = mapping.topic.of_table(layout.table)
        parts = template.parts
        if copy.place is Place.STORED and template.prefix_parts:
            parts = parts[template.prefix_parts + 1 :]  # an inbox omits the exchange
        pattern = ""
        for literal, name in parts:
            pattern += re.escape(literal)
            if name is None:
                continue
            columns = mapping.candidates(mapping.topic, name)
            if layout.aggregate_type in columns:
                pattern += of_type
            elif name in mapping.optional_placeholders:
                pattern += re.escape(layout.table.name)
            elif layout.key in columns:
                pattern += re.escape(key)
            elif layout.event_type in columns and copy.event_type:
                pattern += re.escape(copy.event_type)
            else:
                pattern += of_others
        return pattern


def _first(names: Sequence[str], columns: Collection[str]) -> str | None:
    return next((name for name in names if name in columns), None)
