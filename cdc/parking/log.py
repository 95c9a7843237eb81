"""The records of undelivered events, kept until an operator decides about them.

A parked event is a JSON document in a log in which the latest document for each key
wins. A row that cannot be mapped is stored with all its column values; anything else is
stored as an event.

A reference to the row would not do, because the row may be deleted.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import orjson

from cdc.outbox.event import ColumnTime, Event, position_of
from cdc.outbox.json_values import as_json, dumps, from_json
from cdc.outbox.mapping import TableName
from cdc.parking.entry import (
    VERSION,
    Entry,
    Outcome,
    XidRange,
    checksum_of,
    epoch_of,
    including,
    label,
    parked_entry,
    settled_entry,
)
from cdc.parking.order import Keys, ParkedHead, Scope, by_topic
from cdc.wal.changes import Column, ColumnType, Relation

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from cdc.outbox.event_builder import RowMapper
    from cdc.outbox.mapping import EventMapping
    from cdc.wal.changes import Value

DETAILED: Final = 10_000
"""A relay keeps the details of this many parked events in memory."""

_LARGE_BYTES: Final = 1 << 20
_BEFORE_VALUE: Final = re.compile(rb'\],(?:"checksum":\d+,"value"|"row"):')
_SEPARATOR: Final = "#"
REQUEST: Final = "?"
"""The name prefix of a record that holds an operator's request.

A parked event's record is named by its position, which never starts with this.
"""

BEGAN: Final = "!"
"""The name of the record that holds the start time of the current retry."""

SETTLED: Final = "~"
"""The name prefix of a record that holds an event's outcome; its position follows.

The event was skipped, discarded, or published from a corrected row.
"""

CORRECTION: Final = "+"
"""The name prefix of a record that holds a corrected event; its position follows.

An operator has updated the row of a parked event, and the retry sends this version.
"""

FAILURE: Final = "*"
"""The name prefix of a record that says why a retry failed; the position follows.

The reason is stored separately, because rewriting the event's own record would move it
behind later events in the log. This record has no format version, so that earlier
releases ignore it.
"""

REMOVED: Final = "="
"""The name of a marker that is written when a record is first removed from the store.

It distinguishes a store that was emptied on purpose from one that was lost.
"""


class Row(NamedTuple):
    """A row that cannot be mapped to an event, with its values from the WAL."""

    table: TableName
    columns: tuple[Column, ...]
    values: tuple[Value, ...]
    event_type: str = ""


class RejectedEvent(Event):
    """A placeholder in a batch, for an event that must not be sent to the sink.

    It is recognized by its empty topic, which no real event can have.

    Attributes:
        reason: why the event is withheld; empty if the event was parked earlier.
        event: the original event; None for a row that cannot be mapped.
        row: the original row if it cannot be mapped; otherwise None.
        is_behind: whether the event is withheld only because an earlier event with the
            same key is parked.
        is_skipped: whether the event is skipped rather than parked.

    """

    reason: str = ""
    event: Event | None = None
    row: Row | None = None
    is_behind: bool = False
    is_skipped: bool = False

    @property
    def wanted_topic(self) -> str | None:
        """The original topic; None for a row that cannot be mapped."""
        return None if self.event is None else self.event.topic

    def head(self, scope: Scope) -> ParkedHead:
        """Return the facts that decide which later events this parked event blocks.

        A parked event blocks later events with the same key in the same scope. The
        function ``scope`` returns an event's scope, which is usually its topic.
        """
        topic = self.wanted_topic
        return ParkedHead(
            topic and scope(topic, self.headers), self.key, self.is_behind
        )

    def entry(self) -> Entry:
        """Return the entry that records this event as skipped."""
        return Entry(
            outcome=Outcome.SKIPPED,
            position=position_of(self.headers),
            event_id=self.event_id,
            topic=self.wanted_topic,
            key=self.key,
            reason=self.reason,
            at_ms=int(self.timestamp_ms),
            xid=int(dict(self.headers).get("cdc.xid") or 0),
            table=str(self.row.table) if self.row else "",
            checksum=None if self.row else checksum_of(self.value),
            event_type=self.row.event_type
            if self.row
            else label(dict(self.headers).get("type")),
        )


def reject(event: Event, reason: str, *, is_behind: bool = False) -> RejectedEvent:
    """Return a placeholder for an event that must not be delivered."""
    rejected = RejectedEvent(*event._replace(topic=""))
    rejected.event, rejected.reason, rejected.is_behind = event, reason, is_behind
    return rejected


def refuse_row(
    mapper: RowMapper,
    values: Sequence[Value],
    ours: Sequence[tuple[str, bytes | None]],
    timestamp_ms: int,
    reason: str,
) -> RejectedEvent:
    """Return a placeholder for a row that cannot be mapped to an event.

    ``ours`` holds the relay's own ``cdc.*`` headers.
    """
    event_id, key = mapper.id_and_key(values)
    size_bytes = sum(len(value) for value in values if isinstance(value, bytes))
    rejected = RejectedEvent(
        event_id, "", key, None, [*ours], timestamp_ms, None, size_bytes
    )
    rejected.reason = reason
    event_type = label(mapper.type_of(values))
    rejected.row = Row(mapper.table, mapper.columns, tuple(values), event_type)
    return rejected


@dataclass(slots=True)
class ParkedLog:
    """One relay's state in the parking store, built by applying its records in order.

    Args:
        relay: the relay's name.
        detailed: the maximum number of parked events with details in ``entries``.
        scope: a function that returns the group, usually the topic, within which the
            sink keeps a key's events in order.

    Attributes:
        events: the parked events by position, in order.
        ids: event ids by position, for parked events that the stream may redeliver.
        requests: operator requests that the relay has not answered yet, by name.
        answers: operator requests that the relay has answered, by name.
        began_ms: when the current retry began, in Unix time; None if there is no retry.
        unlisted: the xid range of the parked events that did not fit in ``entries``.
        skipped: the skipped events, by position.
        settled: the formerly parked events that were discarded, or published from a
            corrected row.
        held: the xid range of all parked and skipped events; None if there are none.
        corrections: corrected JSON documents that replace parked events, by position.
        failures: why the latest retry of a parked event failed, by position.
        unreadable: an error message for each record in an unsupported format, by name.
        forgotten: the xid range of old discarded events whose individual records have
            been deleted from the store.

    """

    relay: str
    detailed: int = DETAILED
    scope: Scope = by_topic
    events: dict[str, ParkedHead] = field(default_factory=dict)
    ids: dict[str, str] = field(default_factory=dict)
    requests: dict[str, dict[str, Any]] = field(default_factory=dict)
    answers: dict[str, dict[str, Any]] = field(default_factory=dict)
    began_ms: int | None = None
    entries: dict[str, Entry] = field(default_factory=dict)
    unlisted: XidRange | None = None
    skipped: dict[str, Entry] = field(default_factory=dict)
    settled: dict[str, Entry] = field(default_factory=dict)
    held: XidRange | None = None
    corrections: dict[str, bytes] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)
    unreadable: dict[str, str] = field(default_factory=dict)
    forgotten: XidRange | None = None
    has_removed: bool = False
    _has_tombstones: bool = False
    _heads: dict[ParkedHead, ParkedHead] = field(default_factory=dict)

    def key_of(self, name: str) -> str:
        """Return the store's key for an event's position, or for a request's name."""
        return f"{self.relay}{_SEPARATOR}{name}"

    def name_of(self, key: str) -> str | None:
        """Reverse :meth:`key_of`; return None if the key belongs to another relay."""
        relay, _, name = key.rpartition(_SEPARATOR)
        return name if relay == self.relay else None

    def take(self, key: str, document: bytes | None) -> None:
        """Update this state with one record of the parking store.

        A ``document`` of None is a tombstone, which deletes the key. Records of other
        relays are ignored, as are unparsable documents that have no format version,
        since walferry did not write those.
        """
        name = self.name_of(key)
        if name is None:
            return
        self.unreadable.pop(name, None)
        if document is None:
            self._remove(name)
        else:
            self._parse(name, document)
        if len(self.entries) == len(self.events):
            self.unlisted = None
        if not self.events and not self.skipped:
            self.held = None

    def take_commands(self, records: Iterable[tuple[str, bytes | None]]) -> None:
        """Apply the parking store's records that a ``cdc`` command may have written.

        These are operators' requests, corrections of parked events, and records of an
        event's final outcome. All other records are ignored.
        """
        for key, document in records:
            if (self.name_of(key) or "").startswith((REQUEST, SETTLED, CORRECTION)):
                self.take(key, document)

    def accounts_for(self, position: str) -> bool:
        """Return False if the parking store has lost the event at ``position``.

        An event is not lost if the store lists it as parked or skipped. If the store
        has a marker of a deliberate removal, an absent event is not considered lost
        either.

        ``position`` is empty if walferry 0.1 wrote the relay's checkpoint. That version
        recorded neither the event's position nor removal markers. So in that case, any
        parked event or tombstone in the store also makes the result True.
        """
        if not position:
            return bool(self.events) or self._has_tombstones or self.has_removed
        return position in self.events or position in self.skipped or self.has_removed

    def _parse(self, name: str, document: bytes) -> None:
        version = None
        try:
            members = _without_value(document)
            version = members.get("version") if isinstance(members, dict) else None
            if version not in (None, VERSION):
                self.unreadable[name] = f"has format version {version!r}, not {VERSION}"
            elif name.startswith(CORRECTION):
                self.corrections[parked_entry(members).position] = document
            elif name.startswith(FAILURE):
                self._add_failure(name[1:], members["reason"])
            else:
                self._add(name, members)
        except (ValueError, KeyError, TypeError) as exc:
            if version is not None:
                self.unreadable[name] = f"is not in format version {VERSION} ({exc!r})"

    def _add(self, name: str, members: Any) -> None:
        if name.startswith(REQUEST):
            self._remove(name)
            request = dict(members)
            if "answer" in request:
                self.answers[name] = request
            elif request["ask"]:
                self.requests[name] = request | {"events": {*request.get("events", ())}}
        elif name == BEGAN:
            self.began_ms = int(members)
        elif name == REMOVED:
            self.has_removed = True
            span = dict(members).get("forgotten")
            self.forgotten = XidRange(*span) if span else None
        elif name.startswith(SETTLED):
            entry = settled_entry(members)
            self._remove(name)
            if entry.outcome is Outcome.SKIPPED:
                self.skipped[entry.position] = entry
                self.held = including(self.held, entry)
            else:
                self.settled[entry.position] = entry
        else:
            self._add_parked(name, members)

    def _add_failure(self, position: str, reason: str) -> None:
        self.failures[position] = reason
        if entry := self.entries.get(position):
            self.entries[position] = entry._replace(reason=reason, is_behind=False)

    def _add_parked(self, position: str, members: dict[str, Any]) -> None:
        entry = parked_entry(members)
        scope = entry.topic and self.scope(entry.topic, headers_in(members))
        head = ParkedHead(scope, entry.key, entry.is_behind)
        # Share one object among equal values: an event may block a million others.
        self.events[position] = self._heads.setdefault(head, head)
        self.ids[position] = entry.event_id
        self.held = including(self.held, entry)
        if len(self.entries) < self.detailed or position in self.entries:
            self.entries[position] = entry
        else:
            self.unlisted = including(self.unlisted, entry)

    def _remove(self, name: str) -> None:
        if name.startswith(REQUEST):
            self.requests.pop(name, None)
            self.answers.pop(name, None)
        elif name == BEGAN:
            self.began_ms = None
        elif name.startswith(SETTLED):
            self.skipped.pop(name[1:], None)
            self.settled.pop(name[1:], None)
        elif name.startswith(CORRECTION):
            self.corrections.pop(name[1:], None)
        elif name.startswith(FAILURE):
            self.failures.pop(name[1:], None)
        else:
            self._has_tombstones = True
            for known in (self.events, self.ids, self.entries):
                known.pop(name, None)

    def wanted(self, ask: str) -> dict[str, set[str]]:
        """Return the event positions that operators have asked for, by request name.

        ``ask`` selects the kind of request: ``retry``, ``discard`` or ``park``.
        """
        return {
            name: set(self.events) if "all" in request else {*request["events"]}
            for name, request in self.requests.items()
            if request["ask"] == ask
        }

    def due(
        self, left: Collection[str] = (), *, parks_key: bool = True
    ) -> dict[str, ParkedHead]:
        """Return the parked events to retry now, keyed and sorted by position.

        When an operator requests the retry of an event, the other parked events with
        the same key are retried too. An event that was parked only to wait for an
        earlier event is retried once nothing blocks it.

        Args:
            left: the positions of events that must stay parked. Each of these events
                blocks later events with the same key.
            parks_key: whether the events of a key stay in order.

        """
        wanted = set().union(*self.wanted("retry").values())
        keys, stays = (Keys(are_ordered=parks_key) for _ in range(2))
        for position in wanted & self.events.keys():
            keys.add(self.events[position])
        found = {}
        for position, head in sorted(self.events.items()):
            is_wanted = position in wanted or head.is_behind or keys.has(head)
            if is_wanted and position not in left and not stays.has(head):
                found[position] = head
            else:
                stays.add(head)
        return found


def document_of(rejected: RejectedEvent) -> bytes:
    """Serialize a rejected event for the parking store."""
    event, row = rejected.event or rejected, rejected.row
    members: dict[str, Any] = {
        "version": VERSION,
        "position": position_of(rejected.headers),
        "id": rejected.event_id or None,
        "topic": rejected.wanted_topic,
        "key": as_json(rejected.key),
        "reason": rejected.reason,
        "behind": rejected.is_behind,
        "timestamp_ms": int(rejected.timestamp_ms),
        "headers": event.headers,
    }
    if row is None:
        if len(event.value or b"") > _LARGE_BYTES:
            members["checksum"] = checksum_of(event.value)
        members["value"] = event.value
        members["partition_key"] = as_json(event.partition_key)
    else:
        members["type"] = row.event_type or None
        members["table"] = [row.table.schema, row.table.name]
        members["row"] = [
            [
                column.name,
                column.type.value,
                value if type(value) is bytes else as_json(value),
            ]
            for column, value in zip(row.columns, row.values, strict=True)
        ]
    return dumps(members)


def moved_document(document: bytes, position: str, run_id: bytes | None) -> bytes:
    """Return a parked event's JSON document with the position that recovery assigned.

    If the epoch (the first part of ``cdc.position``) changes, the ``cdc.xid`` header is
    removed, because the old xid could be mistaken for an xid of the current server.
    """
    members = orjson.loads(document)
    replaced = {"cdc.position", "cdc.replay"}
    if epoch_of(members["position"]) != epoch_of(position):
        replaced.add("cdc.xid")
    members["position"] = position
    members["headers"] = [
        *(pair for pair in members["headers"] if pair[0] not in replaced),
        ("cdc.replay", as_json(run_id)),
        ("cdc.position", position),
    ]
    return orjson.dumps(members)


def _without_value(document: bytes) -> Any:
    """Parse a parked event's JSON, but not the payload of a large one.

    The payload (the field ``value`` or ``row``) becomes null; later fields are cut off.
    """
    found = _BEFORE_VALUE.search(document) if len(document) > _LARGE_BYTES else None
    return orjson.loads(document[: found.end()] + b"null}" if found else document)


def headers_in(members: dict[str, Any]) -> list[tuple[str, bytes | None]]:
    """Return the headers of a parked event."""
    return [(name, from_json(value)) for name, value in members["headers"]]


def event_in(document: bytes, mapping: EventMapping, *, now_ms: int) -> Event:
    """Rebuild a parked event for a retry.

    A row is mapped again, since the settings may have been fixed. The timestamp is
    ``now_ms``, as for every event that is published late.

    Raises MappingError if the row still cannot be mapped.
    """
    members = orjson.loads(document)
    headers = headers_in(members)
    if "row" in members:
        table = TableName(*members["table"])
        columns = [Column(name, ColumnType(kind)) for name, kind, _ in members["row"]]
        relation = Relation(
            oid=None, schema=table.schema, name=table.name, columns=tuple(columns)
        )
        values = [from_json(value) for _, _, value in members["row"]]
        return mapping.bind(relation, table).restored(values, headers, now_ms=now_ms)
    key, value = from_json(members["key"]), from_json(members["value"])
    partition_key = from_json(members["partition_key"])
    size_bytes = len(document)
    if mapping.columns.timestamp:
        now_ms = ColumnTime(members["timestamp_ms"])
    return Event(
        *(members["id"], members["topic"], key, value, headers, now_ms),
        *(partition_key, size_bytes),
    )
