"""The audit's rules for judging an outbox row by the sink records with its id."""

from __future__ import annotations

import enum
import re
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

NO_HEADERS: Final = 0

_UUID: Final = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}", re.IGNORECASE)
"""Wider than recovery's ``is_unique``: here a match adds findings, and omits no row."""


class Verdict(enum.StrEnum):
    """The audit's result for one row. The values are JSON fields and metric labels."""

    VERIFIED = "verified"
    MISSING = "missing"
    DUPLICATED = "duplicated"
    DIFFERENT = "different"
    OUT_OF_ORDER = "out_of_order"
    PARKED = "parked"
    SKIPPED = "skipped"
    DISCARDED = "discarded"
    PENDING = "pending"
    UNPROVEN = "unproven"
    INHERITED = "inherited"
    CHANGED = "changed"
    HEADERLESS = "headerless"
    UNMAPPABLE = "unmappable"
    COMPACTED = "compacted"
    EXPIRED = "expired"


FAULTS: Final = (
    Verdict.MISSING,
    Verdict.DUPLICATED,
    Verdict.DIFFERENT,
    Verdict.OUT_OF_ORDER,
)
WITHHELD: Final = (Verdict.PARKED, Verdict.SKIPPED, Verdict.DISCARDED)
UNCHECKED: Final = tuple(
    verdict
    for verdict in Verdict
    if verdict not in (Verdict.VERIFIED, *FAULTS, *WITHHELD)
)


class Dating(enum.IntEnum):
    """Says which write a row's timestamp refers to: the INSERT, or the last write.

    If the row has no timestamp, the value says which write its xid refers to.
    """

    INSERT = 0
    LAST_WRITE = 1
    """The time of the last write, assumed to be the INSERT: no update is evident."""
    REWRITE = 2
    """The time of the last write, which may be an UPDATE or a table rewrite."""


class Row(NamedTuple):
    """An outbox row as the audit compares it, with hashes in place of its contents.

    Attributes:
        content: hash of topic, id, key, value and type.
        headers: hash of the headers that ``content`` does not cover, or NO_HEADERS.
        stream: hash of topic and key; None without a key.
        xid: the 32-bit id of the transaction that last wrote the row.
        time_ms: the earliest time at which the row can have been committed; None if the
            table provides no such time.
        if_absent: the verdict to give if the sink has no record of the row. It is
            derived from the relay's stored position and parked events.
        may_be_updated: the row has no insert time, and ``xid`` may be that of an
            UPDATE.
        column_ms: the value of its timestamp column, if one is mapped.
        insert_xid: the 32-bit transaction id used to sort the rows of one key, if
            known.
        dating: whether ``time_ms`` refers to the INSERT or to the row's last write.

    """

    id_hash: int
    content: int
    headers: int
    stream: int | None
    topic: int
    xid: int
    time_ms: int | None
    if_absent: str
    table: int
    event_id: str
    may_be_updated: bool = False
    partition_key: bytes | int | None = None
    column_ms: int | None = None
    insert_xid: int | None = None
    dating: int = Dating.INSERT


class Copy(NamedTuple):
    """A record that was read from the sink, with its id, content and headers hashed.

    ``position`` is its ``cdc.position`` header; None if a replay wrote the record.
    """

    id_hash: int
    content: int
    headers: int
    topic: int
    xid: int | None
    position: str | None
    time_ms: int
    partition: int
    offset: int


def judge(
    row: Row,
    rows: Sequence[Row],
    copies: Sequence[Copy],
    explain: Callable[[Row], Verdict],
    own_since: str = "",
) -> tuple[Verdict, Sequence[Copy]]:
    """Compare an outbox row with the sink's records, without checking their order.

    Returns the verdict, and the records on which it is based.

    ``rows`` holds all outbox rows with this row's id, and ``copies`` all sink records
    with that id. Unless the id is a UUID, another table or relay may use it too.

    A failover can also cause serial ids and transaction ids to be reused. A record
    whose ``cdc.position`` is before ``own_since`` may therefore belong to a different
    row, which was lost in the failover.

    ``explain`` is called for the verdict if the relay considers the row published, but
    the sink has no record of it.
    """
    if len(copies) == 1 and copies[0][:3] == row[:3]:
        return Verdict.VERIFIED, copies
    is_sole_uuid = len(rows) == 1 and _UUID.fullmatch(row.event_id) is not None
    matches = [copy for copy in copies if copy[:3] == row[:3]]
    unmatched = [
        copy
        for copy in copies
        if (is_sole_uuid or copy.topic == row.topic)
        and all(copy[:3] != other[:3] for other in rows)
    ]
    bare = [copy for copy in unmatched if copy[1:3] == (row.content, NO_HEADERS)]
    own = [
        copy for copy in unmatched if is_sole_uuid or (copy.position or "") >= own_since
    ]
    if altered := [copy for copy in own if copy.xid == row.xid and copy not in bare]:
        return Verdict.DIFFERENT, altered
    if matches or bare:
        streamed = [copy for copy in matches + bare if copy.position]
        expected = 1 if is_sole_uuid else len({copy.position for copy in streamed})
        if len(streamed) > expected:
            return Verdict.DUPLICATED, streamed
        return (Verdict.VERIFIED, matches) if matches else (Verdict.HEADERLESS, bare)
    if unmatched and (is_sole_uuid or row.if_absent == Verdict.MISSING):
        return Verdict.CHANGED, unmatched
    verdict = Verdict(row.if_absent)
    return explain(row) if verdict is Verdict.MISSING else verdict, ()


def has_extra_copy(row: Row, rows: Sequence[Row], matches: Sequence[Copy]) -> bool:
    """Return whether the sink has an extra record of a row because of a replay.

    Other outbox tables may have identical rows, each of which accounts for one record.
    """
    if all(copy.position for copy in matches):
        return False
    return len(matches) > sum(other[:3] == row[:3] for other in rows)


def first_copy(row: Row, copies: Sequence[Copy]) -> Copy | None:
    """Return the sink record of a row's first delivery, ignoring replayed records.

    This record determines the row's place in the order of its key. Returns None if no
    record matches, or if the matches differ in ``cdc.position`` or partition.
    """
    streamed = [
        copy for copy in copies if copy.position and copy.content == row.content
    ]
    if len({(copy.position, copy.partition) for copy in streamed}) != 1:
        return None
    return min(streamed, key=lambda copy: copy.offset)


def overtaken(
    firsts: Iterable[tuple[Row, Copy, str]],
) -> Iterator[tuple[Row, Copy, str]]:
    """Yield the events that were first delivered after a later event of their key.

    ``firsts`` holds each event's row, first record and verdict, sorted by key,
    partition and offset.
    """
    stream, highest = None, ""
    for row, copy, verdict in firsts:
        position = copy.position or ""
        if (row.stream, copy.partition) == stream and position < highest:
            yield row, copy, verdict
        else:
            stream, highest = (row.stream, copy.partition), position
