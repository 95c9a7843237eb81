"""The audit's rules: what the records with a row's id prove about that row."""

from __future__ import annotations

import enum
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

NO_HEADERS: Final = 0
CLOCK_MARGIN_MS: Final = 2000
"""How far a row's time may be ahead of its record's timestamp without evidence."""

_UUID: Final = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}", re.IGNORECASE)


class Verdict(enum.StrEnum):
    """What the audit says about a row; these are its JSON fields and metric labels."""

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
    one for one in Verdict if one not in (Verdict.VERIFIED, *FAULTS, *WITHHELD)
)


class Row(NamedTuple):
    """An outbox row, reduced to hashes.

    Attributes:
        content: hash of topic, id, key, value and type.
        headers: hash of its other headers, or NO_HEADERS.
        stream: hash of topic and key; None without a key.
        xid: 32 bits, of the transaction that last wrote the row.
        time_ms: None if the table does not tell.
        if_absent: its verdict without a record, by what the relay has recorded.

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


class Copy(NamedTuple):
    """A record in the sink, hashed like a row; a replayed one has no ``position``."""

    id_hash: int
    content: int
    headers: int
    topic: int
    xid: int | None
    position: str | None
    time_ms: int
    partition: int
    offset: int


@dataclass(slots=True)
class Retention:
    """Which records of a topic the sink may have removed.

    Attributes:
        floor_ms: those up to this timestamp; None for none.
        skew_ms: the most that a row's time was seen to be ahead of its record's.

    """

    floor_ms: float | None = None
    may_be_compacted: bool = False
    skew_ms: int = 0

    def has_expired(self, time_ms: int | None) -> bool:
        """Tell whether the record of a row from this time may have expired."""
        return self.floor_ms is not None and (
            time_ms is None or time_ms <= self.floor_ms + self.skew_ms + CLOCK_MARGIN_MS
        )

    def explain(self, time_ms: int | None) -> Verdict:
        """Judge a row that the relay has published, and that has no record."""
        if self.may_be_compacted:
            return Verdict.COMPACTED
        return Verdict.EXPIRED if self.has_expired(time_ms) else Verdict.MISSING


def judge(
    row: Row,
    rows: Sequence[Row],
    copies: Sequence[Copy],
    retention: Retention,
    own_since: str = "",
) -> tuple[Verdict, Sequence[Copy]]:
    """Return a row's verdict, apart from order, and the records that it rests on.

    ``rows`` and ``copies`` are all those with its id. Unless that is a UUID, they may
    belong to another table or relay. Before the position ``own_since`` they may be from
    another history, too: a lossy failover reissues transaction ids along with numbers.
    """
    if len(copies) == 1 and copies[0][:3] == row[:3]:
        return Verdict.VERIFIED, copies
    is_unique = len(rows) == 1 and _UUID.fullmatch(row.event_id) is not None
    matches = [one for one in copies if one[:3] == row[:3]]
    strays = [
        one
        for one in copies
        if (is_unique or one.topic == row.topic)
        and all(one[:3] != other[:3] for other in rows)
    ]
    bare = [one for one in strays if one[1:3] == (row.content, NO_HEADERS)]
    own = [one for one in strays if is_unique or (one.position or "") >= own_since]
    if altered := [one for one in own if one.xid == row.xid and one not in bare]:
        return Verdict.DIFFERENT, altered
    if matches or bare:
        streamed = [one for one in matches + bare if one.position]
        expected = 1 if is_unique else len({one.position for one in streamed})
        if len(streamed) > expected:
            return Verdict.DUPLICATED, streamed
        return (Verdict.VERIFIED, matches) if matches else (Verdict.HEADERLESS, bare)
    if strays and (is_unique or row.if_absent == Verdict.MISSING):
        return Verdict.CHANGED, strays
    verdict = Verdict(row.if_absent)
    return retention.explain(row.time_ms) if verdict is Verdict.MISSING else verdict, ()


def first_copy(row: Row, copies: Sequence[Copy]) -> Copy | None:
    """Return the record that places a row in its key's order, if that is certain."""
    streamed = [one for one in copies if one.position and one.content == row.content]
    if len({(one.position, one.partition) for one in streamed}) != 1:
        return None
    return min(streamed, key=lambda one: one.offset)


def overtaken(
    firsts: Iterable[tuple[Row, Copy, str]],
) -> Iterator[tuple[Row, Copy, str]]:
    """Yield the first copies that follow a later event of their key.

    They come sorted by key, partition and offset, each with its row and verdict.
    """
    stream, highest = None, ""
    for row, copy, verdict in firsts:
        position = copy.position or ""
        if (row.stream, copy.partition) == stream and position < highest:
            yield row, copy, verdict
        else:
            stream, highest = (row.stream, copy.partition), position
