"""Deprecated names of :mod:`cdc.outbox`; the relay itself uses none of them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, NamedTuple, Self, TypeVar

from cdc.outbox.event_builder import RowMapper
from cdc.outbox.event_position import transaction_prefix
from cdc.outbox.mapping import EventMapping

if TYPE_CHECKING:
    from collections.abc import Sequence

    from cdc.outbox.event import Event
    from cdc.outbox.mapping import TableName
    from cdc.wal.changes import Begin, Relation, Value
    from slots.lsn import Lsn

_Frame = TypeVar("_Frame")


class Stamp(NamedTuple):
    """Deprecated: use ``TransactionHeaders``."""

    transaction: Begin
    position: bytes
    xid: tuple[str, bytes]
    timestamp_ms: int

    @classmethod
    def of(cls, transaction: Begin, epoch: int) -> Self:
        """Return the header values and timestamp shared by a transaction's events.

        ``epoch`` becomes the first part of their ``cdc.position`` header.
        """
        position = transaction_prefix(epoch, transaction.commit_lsn)
        xid = ("cdc.xid", b"%d" % transaction.xid)
        return cls(transaction, position, xid, transaction.committed_at_us // 1000)


class Binding(RowMapper):
    """Deprecated: use ``RowMapper``."""

    def stamp(self, transaction: Begin) -> Stamp:
        """Return the values shared by all events of a transaction."""
        return Stamp.of(transaction, self._epoch)

    def event(self, values: Sequence[Value], stamp: Stamp, ordinal: int) -> Event:  # type: ignore[override]
        """Return the event of a row."""
        headers = self.transaction_headers(stamp.transaction)
        return super().event(values, headers._replace(**stamp._asdict()), ordinal)


class Mapping(EventMapping):
    """Deprecated: use ``EventMapping``."""

    def bind(self, relation: Relation, table: TableName) -> Binding:
        """Return a converter from rows to events, for a table with these columns."""
        return Binding(self, relation, table)


class Run(NamedTuple, Generic[_Frame]):
    """Deprecated: the compiled core returns a plain tuple."""

    events: list[Event]
    size_bytes: int
    committed_at_us: int
    ended: int
    whole: int
    last: tuple[Begin, Lsn] | None
    transaction: Begin | None
    rows: int
    frame: _Frame | None
