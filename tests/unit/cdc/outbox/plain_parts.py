"""Shared helpers for the tests of the compiled core."""

import copy
from typing import Any, NamedTuple
lazy from collections.abc import Iterator, Sequence

import pytest

from cdc.outbox import DEFAULT_TOPIC, Columns, Event, EventMapping, Template
from cdc.wal.changes import Begin, Column, Relation
from tests.unit.cdc.relay.parts import OUTBOX_OID, facts
from tests.unit.cdc.wal import messages
from walferry_base.lsn import Lsn
lazy from cdc.outbox._rows import Plan

NAMES = ["id", "aggregatetype", "aggregateid", "type", "payload", "extra", "tenant"]
TEXT, BYTEA = 25, 17

compiled = pytest.mark.compiled

PLAIN = EventMapping(columns=Columns(), topic=Template.parse(DEFAULT_TOPIC))
ROW = ["id-1", "order", "key", "Placed", "{}"]
BEGUN = Begin(7, Lsn(1000), 1_000_999)
ROOM = 1 << 20


def boundaries(plugin: str, at: int, xid: int) -> tuple[bytes, bytes]:
    if plugin == "pgoutput":
        begin = messages.begin(commit_lsn=at, committed_at=at, xid=xid)
        return begin, messages.commit(commit_lsn=at, end_lsn=at + 50)
    both = {"xid": xid, "commit_lsn": at, "end_lsn": at + 50}
    return messages.json_boundary("B", **both), messages.json_boundary("C", **both)


def binding_of(
    columns: Sequence[str] = NAMES[:5], mapping: EventMapping = PLAIN
) -> Any:
    relation = Relation(
        oid=OUTBOX_OID,
        schema="public",
        name="outbox",
        columns=tuple(Column(name) for name in columns),
    )
    binding = mapping.bind(relation, next(iter(facts().tables)))
    values = [text.encode() for text in ROW] + [None] * (len(columns) - len(ROW))
    binding.event(
        values, binding.transaction_headers(BEGUN), 0
    )  # this caches its topic
    return binding


def in_python(binding: Any) -> Any:
    """Return the same mapper without its compiled core."""
    pure = copy.copy(binding)
    pure.plain = None
    return pure


class Run(NamedTuple):
    """The compiled core's result, with named fields."""

    events: list[Event]
    size_bytes: int
    committed_at_us: int
    ended: int
    whole: int
    last: tuple[Begin, Lsn] | None
    transaction: Begin | None
    rows: int
    frame: object


def take(
    plan: Plan, frames: Iterator[Any], begun: Begin | None, rows: int, room: int
) -> Run:
    return Run(*plan.take(frames, begun, rows, room))


def plain_of(columns: Sequence[str] = NAMES[:5]) -> Plan:
    plain: Plan = binding_of(columns).plain
    return plain


def row(*changed: messages.Cell) -> bytes:
    return messages.insert(OUTBOX_OID, changed or ROW)


def whole(commit_lsn: int, *, xid: int = 9, at: int = -1) -> list[bytes]:
    """Return a transaction of two rows; ``at`` is in microseconds since 2000."""
    return [
        messages.begin(commit_lsn=commit_lsn, committed_at=at, xid=xid),
        row(),
        row(),
        messages.commit(commit_lsn=commit_lsn, end_lsn=commit_lsn + 50),
    ]
