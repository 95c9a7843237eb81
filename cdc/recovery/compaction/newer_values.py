"""Decides whether an outbox row is newer than its key's record in a compacted topic.

Both mistakes are costly: publishing an outdated row overwrites a newer value, and an
omitted row is later pruned. So a row is omitted only if the record is provably newer.
If a row's ``txid`` may have been copied from an older row and its other columns are
inconclusive, an operator has to decide.
"""

from __future__ import annotations

from contextlib import aclosing
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from cdc.recovery.compaction.copied_txid import Origin

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Iterable

    from cdc.outbox import Event
    from cdc.recovery.candidate import Candidate
    from cdc.recovery.compaction.copied_txid import Comparison, Copies
    from cdc.recovery.compaction.transactions import Transactions
    from cdc.recovery.disk_set import DiskSet, Member
    from cdc.sinks import Record
    from cdc.table.snapshot.inserts import Insert
    from cdc.table.snapshot.reader import Piece

ORDER_UNKNOWN: Final = "the compacted topic may hold a newer value for its key"
"""Why a row is skipped if recovery cannot tell whether it is its key's newest.

This text is stored with the skipped event and compared later, so it must not change.
"""


class Decision(Enum):
    """What recovery does with a row."""

    SEND = auto()
    OMIT = auto()
    UNDECIDED = auto()


class NewerValues:
    """Decides which outbox rows may be sent to a compacted topic.

    First pass the topic's records to :meth:`note`. Then call :meth:`judge` once for
    each row, in publishing order.

    Args:
        known: temporary disk storage for the state of each message key.
        transactions: compares transaction ids.
        copies: compares a row with the topic's records if the row's ``txid`` column may
            have been copied from an older row.
        inserts: yields the rows that ``copies`` needs.
        reread: reads all outbox rows again, in order. Pass None if their exact order is
            unknown.

    """

    def __init__(
        self,
        known: DiskSet,
        transactions: Transactions,
        copies: Copies,
        *,
        inserts: Callable[[], AsyncGenerator[Insert, None]] | None = None,
        reread: Callable[[], AsyncGenerator[Piece, None]] | None = None,
    ) -> None:
        self._known = known
        self._transactions = transactions
        self._copies = copies
        self._inserts = inserts
        self._reread = reread

    async def read_copies(self) -> None:
        """Load the outbox rows whose ``txid`` may have been copied from an older row.

        Rows that share a message key with such a row are loaded too. Call this before
        :meth:`note`, which matches the topic's records with the loaded rows. Only the
        first call has an effect.
        """
        read, self._inserts = self._inserts, None
        if read is not None:
            async with aclosing(read()) as rows:
                async for row in rows:
                    self._copies.note_row(row)

    def note(self, topic: str, records: Iterable[Record]) -> None:
        """Read the next records of a topic, and remember the latest one of each key."""
        for record in records:
            xid = self._transactions.note(topic, record)
            self._copies.note_last(topic, record, xid)

    async def rank_rows(
        self,
        topic: str,
        marks_of: Callable[[Event, int], list[Member]],
        looks_replayed: Callable[[Event], bool],
    ) -> None:
        """Find, for each message key, the newest outbox row that the topic holds.

        Older rows with that key are outdated. They must not be sent again, even though
        compaction may have removed their records. Each row's rank by age is stored, so
        that :meth:`judge` can recognize the outdated rows.

        ``marks_of`` returns the identifiers by which to look for a row among the
        records read from the topic.

        ``looks_replayed`` tells whether a replay has published a record with the same
        contents as a row. Such a match makes the older rows outdated, but does not
        prove that the matching row itself was published.
        """
        if self._reread is None:
            return
        async with aclosing(self._reread()) as pieces:
            async for piece in pieces:
                for event, xid in zip(piece, piece.xids, strict=True):
                    if event.topic == topic:
                        self._rank(event, marks_of(event, xid), looks_replayed)

    def judge(self, row: Candidate, mark: Member, *, is_there: bool) -> Decision:
        """Decide whether to send a row, omit it, or leave it to an operator.

        ``is_there`` tells whether the topic already has the row's record. ``mark`` is
        the identifier under which :meth:`rank_rows` stored the row's rank by age.
        """
        event, entry = row.event, row.entry
        if entry is not None and entry.reason == ORDER_UNKNOWN:
            is_settled = is_there or self._transactions.has_later_position(event, entry)
            return Decision.OMIT if is_settled else Decision.UNDECIDED
        decision = by_txid = self._if_inserted_by(row, row.xid, mark)
        if entry is None and (copy := self._copies.compare(row.table, event, row.xid)):
            by_xmin = self._if_inserted_by(row, copy.copied_by, mark)
            decision = decision_on_copy(copy, by_txid, by_xmin)
        if is_there and decision is Decision.UNDECIDED and by_txid is Decision.SEND:
            decision = by_txid
        # Once an older value has been resent, the newer ones have to follow it again.
        resent = "resent", event.topic, event.key
        if is_there and not self._known.count(resent):
            return Decision.OMIT
        if decision is not Decision.SEND:
            return decision
        self._known.set(resent, 1)
        self._copies.note_last(event.topic, event)
        return Decision.SEND

    def _if_inserted_by(self, row: Candidate, xid: int, mark: Member) -> Decision:
        """Decide whether to send a row, assuming that transaction ``xid`` inserted it.

        The row is omitted if, under that assumption, the compacted topic already holds
        the row's value or a newer value for the same key.
        """
        event, entry = row.event, row.entry
        if self._transactions.has_later_record(event, xid, entry):
            return Decision.OMIT
        if entry is None and self._copies.may_misplace(row.table, event):
            return Decision.UNDECIDED
        survivor = self._known.count(("survivor", event.topic, event.key))
        is_outranked = 0 < self._known.count(("rank", *mark)) <= survivor
        return Decision.OMIT if is_outranked else Decision.SEND

    def _rank(
        self, event: Event, marks: list[Member], looks_replayed: Callable[[Event], bool]
    ) -> None:
        known, rows = self._known, ("rows", event.topic, event.key)
        known.add([rows])
        known.set(("rank", *marks[0]), known.count(rows))
        if any(map(known.count, marks)):
            known.set(("survivor", event.topic, event.key), known.count(rows))
        elif looks_replayed(event):
            known.set(("survivor", event.topic, event.key), known.count(rows) - 1)


def decision_on_copy(
    copy: Comparison, by_txid: Decision, by_xmin: Decision
) -> Decision:
    """Decide whether to send a row whose ``txid`` may be copied from an older row.

    It is unknown which transaction inserted the row, so the caller passes a decision
    for each possibility. ``by_txid`` assumes the transaction in the row's ``txid``
    column. ``by_xmin`` assumes the transaction in the row's ``xmin``.
    """
    if copy.looks_older and copy.origin is Origin.REWRITTEN:
        decision = Decision.OMIT
    else:
        decision = _by_columns(copy, by_txid, by_xmin)
    # If two rows share a txid and seq, this one's columns may have been copied from the
    # other, and then do not show when it was inserted.
    if decision is Decision.OMIT and copy.has_twin and not copy.began_earlier:
        return Decision.UNDECIDED
    return decision


def _by_columns(copy: Comparison, by_txid: Decision, by_xmin: Decision) -> Decision:
    """Decide from a row's ``seq`` and timestamp whether to send it or omit it.

    The row's ``txid`` column may have been copied from an older row. ``by_txid`` is the
    decision to take if ``txid`` names the inserting transaction. ``by_xmin`` is the
    decision to take if ``xmin`` names that transaction.

    No single column is reliable: sequences can be reset, times can be postdated, and
    transactions can commit out of order. So the other columns overrule ``txid`` only if
    they agree with each other.
    """
    origin, has_higher_seq, later_ms, began_earlier, is_overlapped, *_ = copy
    if has_higher_seq and later_ms >= 0 and not (began_earlier or is_overlapped):
        return Decision.SEND
    if origin is Origin.DATED_GAP:
        return by_txid
    if has_higher_seq:
        return (
            Decision.UNDECIDED if is_overlapped else _if_agreed(Decision.SEND, by_txid)
        )
    looks_newer = later_ms > 0 and not began_earlier
    if has_higher_seq is None and looks_newer:
        return Decision.SEND
    if has_higher_seq is None or looks_newer:
        return _if_inconclusive(copy, by_txid, by_xmin)
    return _if_earlier(origin, by_txid)


def _if_earlier(origin: Origin, by_txid: Decision) -> Decision:
    """Decide whether to send a row that seems older than its key's value in the topic.

    The row has a lower ``seq`` than the row that produced the topic's value. Neither
    its timestamp nor its ``xmin`` contradicts that order.
    """
    if origin in (Origin.GAP_OF_COPIES, Origin.REWRITTEN):
        return _if_agreed(Decision.OMIT, by_txid)
    return Decision.OMIT if origin is Origin.UNPOLLED else by_txid


def _if_inconclusive(
    copy: Comparison, by_txid: Decision, by_xmin: Decision
) -> Decision:
    """Decide whether to send a row that may be older or newer than the topic's value.

    The row was compared with the last record of its key, with one of two results.
    Either the row has a lower ``seq`` but a later timestamp. Or the ``seq`` values are
    not comparable, and the timestamp does not show that the row is newer.

    Neither result proves that the row is older. A new row may have copied both ``txid``
    and ``seq`` from an old row, the two transactions may have overlapped, or the record
    may have been polled late. So the decision depends on ``copy.origin``, the reason
    why recovery selected the row.
    """
    origin, has_lower_seq = copy.origin, copy.has_higher_seq is False
    if origin is Origin.UNDATED_GAP:
        return by_txid
    if origin is Origin.UNPOLLED:
        return Decision.UNDECIDED
    if by_txid is Decision.SEND:
        is_contradicted = has_lower_seq and origin is not Origin.OTHER
        return Decision.UNDECIDED if is_contradicted else Decision.SEND
    if origin is Origin.GAP_OF_COPIES:
        return Decision.UNDECIDED
    was_renumbered = copy.has_successor and not has_lower_seq
    return Decision.OMIT if was_renumbered else _if_agreed(by_txid, by_xmin)


def _if_agreed(one: Decision, other: Decision) -> Decision:
    return one if one is other else Decision.UNDECIDED
