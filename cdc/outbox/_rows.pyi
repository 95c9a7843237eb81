# The compiled core: builds the events of transactions that have only plain rows.
#
# It is built during installation if a C compiler is available (hatch_build.py).
# Otherwise the assembler does the same work one message at a time; tests check that
# both yield the same events. A row is plain if it is valid and its topic has been seen
# before.

from collections.abc import Callable, Iterator, Sequence
from typing import Self

from cdc.outbox.event import Event
from cdc.outbox.fields import Field, Fields, HeaderTemplate
from cdc.wal.changes import Begin, Value
from walferry_base.lsn import Lsn

# Maps the rows of one table with one column layout.
class Plan:
    def __new__(
        cls,
        layout: tuple[int, tuple[bytes, ...], int],  # oid, wal2json prefixes, columns
        fields: Fields,
        templates: tuple[HeaderTemplate, ...],
        # Its columns, the validated topics by their values, and the constant topic.
        topic: tuple[tuple[Field, ...], dict[object, str], str | None],
        forbidden: bytes,  # a header name that makes a row invalid; empty for none
        anomalies: dict[str, int],  # see RowMapper
        overhead: tuple[int, int],  # bytes per event and per header
        epoch: int,
        types: tuple[type[Event], type[Begin], Callable[[int], Lsn]],
        /,
    ) -> Self: ...
    def event(
        self,
        values: Sequence[Value],
        ours: tuple[tuple[str, bytes | None], ...],
        timestamp_ms: int,
        /,
    ) -> Event | None: ...  # None: the row is not plain
    def take[Frame](
        self,
        frames: Iterator[Frame],
        transaction: Begin | None,  # the open transaction
        rows: int,  # its outbox rows so far
        room: int,  # bytes; stop after the row that reaches this limit
        plans: dict[int | bytes, Plan] = ...,  # other tables, by Relation.wire_key
        /,
    ) -> tuple[
        list[Event],
        int,  # their size in bytes
        int,  # when the first of them was committed, see Begin.timed_at_us
        int,  # the number of transactions completed
        int,  # the number of events in those transactions
        tuple[Begin, Lsn] | None,  # the last of them, and its end LSN
        Begin | None,  # the transaction that is open after the last frame
        int,  # its outbox rows, including earlier ones
        Frame | None,  # a frame left to Python; None at the end or at the limit
    ]: ...
