"""The part of a position that says which outbox rows are known to be published.

This knowledge is the relay's *coverage*. Retention relies on it to delete only
published rows, and recovery to find the rows that may have been missed.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from slots.lsn import Lsn


class Savepoints(NamedTuple):
    """The xids of the subtransactions (savepoints) of open transactions.

    The list is complete only for xids less than ``below``.
    """

    below: int = 0
    xids: tuple[int, ...] = ()


class TransactionSample(NamedTuple):
    """The server's snapshot bounds, and its WAL insert position right afterwards.

    Every transaction below ``xmin`` ended before ``lsn``. No transaction at or above
    ``xmax`` had ended at ``at_ms`` (Unix milliseconds).

    ``running`` lists the open transactions between ``xmin`` and ``xmax`` in ascending
    order, if they are known. ``running`` and ``savepoints`` are omitted when this tuple
    is written to the position store.
    """

    xmin: int
    xmax: int
    lsn: Lsn
    at_ms: int
    running: tuple[int, ...] = ()
    savepoints: Savepoints = Savepoints()


class Running(NamedTuple):
    """The oldest transactions that were open in one snapshot of the server.

    ``lsn`` is the server's WAL position right after the snapshot was taken.
    """

    lsn: Lsn
    xids: tuple[int, ...]
    savepoints: Savepoints = Savepoints()


class Latest(NamedTuple):
    """The newest timestamp among a range of rows that may be unpublished.

    ``time`` is in UTC, as Postgres prints it. ``column`` names the column from which
    the timestamp was read.

    An empty ``column`` means that the timestamp may have been read from a clock. Such a
    timestamp must be converted before it is compared with a column of local times.
    """

    column: str
    time: str

    def applies_to(self, column: str) -> bool:
        """Return whether this time can be compared with the values of ``column``."""
        return bool(self.time) and self.column in (column, "")


UNCHANGED: Final = Latest("", "")
"""A ``Gap.latest`` for rows assumed never to be updated: their xids identify them."""

COPIED: Final = Latest("txid", "")
"""A ``Gap.latest`` for rows with a copied ``txid``, which may be of any age."""


class Gap(NamedTuple):
    """A range of transactions whose rows may never have been published.

    The range includes the 64-bit xids from ``first`` up to, but excluding, ``end``.

    An UPDATE gives a row a new xid, which may be above the range. So ``latest`` holds
    the newest timestamp of the rows in the range. A row with a higher xid is still
    treated as possibly unpublished, unless it is newer than ``latest``. If the table
    has no time column, ``latest`` is None.
    """

    first: int
    end: int
    latest: Latest | None = None


class Covered(NamedTuple):
    """An outbox table that the relay publishes, and which rows it may have missed.

    Attributes:
        table: the table's oid.
        since: an xid. If a transaction with this or a higher xid attached a partition,
            the partition may have brought rows that the relay never streamed.
        gaps: the xid ranges whose rows may be unpublished, sorted and disjoint.

    """

    table: int
    since: int
    gaps: tuple[Gap, ...]


class Attachment(NamedTuple):
    """A transaction that may have attached an existing table as a partition.

    The rows that the table already had all have xids below ``end``. If the table was
    empty, ``end`` is 0.

    Those rows were written before ``at_ms``, in Unix milliseconds. If no such time is
    known, ``at_ms`` is 0.
    """

    xid: int
    end: int
    at_ms: int = 0


class PartitionCheck(NamedTuple):
    """The relay's latest check for new partitions.

    Attributes:
        restarted_us: when the server had last started or lost its statistics.
        restarted_before: transactions with this xid or a higher one began after that
            restart; 0 if the relay has seen no restart.
        xmin: the check saw every partition that was added by a transaction below this
            xid.
        created: the transactions from ``xmin`` on that are known to have created new,
            empty partitions rather than attached existing tables.

    """

    restarted_us: int
    restarted_before: int
    xmin: int
    created: tuple[int, ...] = ()


class HistoryStart(NamedTuple):
    """The point in the stream from which all events were read from this server.

    Earlier events may have been read from another server, before a restore or failover.
    """

    epoch: int
    number: int


class PastResnapshot(NamedTuple):
    """A finished recovery of missed events from the outbox table (a resnapshot).

    The recovered events are newer than every row with an xid below ``follows``. If such
    an old row is replayed later, it could overwrite a recovered event with the same key
    in a compacted topic. The relay remembers the resnapshot to prevent this.
    """

    run_id: str
    epoch: int
    follows: int


class SlotTakeover(NamedTuple):
    """Records that the relay took over another publisher's slot, such as Debezium's.

    The other publisher may have delivered the rows with an xid below ``end``. This xid
    is meaningful only on the Postgres cluster that ``system_id`` identifies.
    """

    system_id: str
    end: int


@dataclass(frozen=True, kw_only=True)
class Coverage:
    """Which outbox rows are known to be published, so that they may be deleted.

    The relay's progress is an LSN, but a row shows only the id (xid) of the transaction
    that wrote it. So progress is kept here in xids. A row counts as published if its
    table is in ``covered``, and its xid is below ``horizon`` and in none of the table's
    *gaps*, the xid ranges that the relay may have missed. Parked and skipped events are
    tracked separately. The other attributes serve to advance the horizon, or record
    exceptions to this rule.

    Attributes:
        horizon: a 64-bit xid. All events that the source delivered from older
            transactions are acknowledged. None until a first value is known.
        covered: the tables whose rows are published, with their gaps. Nothing is proven
            about any other table.
        attachments: the transactions that may have attached a partition to a table in
            ``covered``. The rows that such a partition already had were never streamed.
            Transactions before the table's ``Covered.since`` are not listed. The value
            is None if the relay has never recorded attachments.
        partition_check: the relay's latest check for newly attached partitions.
        samples: recent snapshots of the server, each with the LSN at that time, newest
            last. Once that LSN is acknowledged, the snapshot's xmin becomes the
            horizon.
        running: the transactions that were open in the newest snapshot whose LSN is
            acknowledged; None if no transaction was open.
        additions_at_ms: the timestamp of the last list of new tables that the relay has
            merged into ``covered``. ``cdc init`` stores such lists separately, because
            it is not allowed to write the relay's position.
        switch_epochs: the latest epochs whose xids can be compared with each other. The
            epoch is the first part of ``cdc.position``. ``cdc switch`` starts a new
            epoch, but unlike a restore, it leaves the earlier xids valid.
        history_at_switch: the first event known to come from this server, as of the
            last ``cdc switch``; see ``Position.history_start``.
        resnapshots: the latest recoveries from the outbox table that left out some
            skipped or possibly unpublished rows. A later replay of those rows must not
            overwrite the newer events that the recovery published.
        restored_seq: the highest ``seq`` of the rows that were restored from another
            cluster; 0 if no recovery has found such a row. The current cluster may
            assign the ``txid`` values of those rows again.
        slot_takeover: set if the relay took its slot over from another publisher, such
            as Debezium. The earlier rows count as published, although this relay never
            sent them.

    """

    horizon: int | None = None
    covered: tuple[Covered, ...] = ()
    attachments: tuple[Attachment, ...] | None = None
    partition_check: PartitionCheck | None = None
    samples: tuple[TransactionSample, ...] = ()
    running: Running | None = None
    additions_at_ms: int = 0
    switch_epochs: tuple[int, ...] = ()
    history_at_switch: HistoryStart | None = None
    resnapshots: tuple[PastResnapshot, ...] = ()
    restored_seq: int = 0
    slot_takeover: SlotTakeover | None = None

    @cached_property
    def by_table(self) -> Mapping[int, Covered]:
        """The entries of ``covered``, by table oid."""
        return {covered.table: covered for covered in self.covered}

    @cached_property
    def attachments_by_xid(self) -> Mapping[int, Attachment]:
        """The entries of ``attachments``, by xid."""
        return {attachment.xid: attachment for attachment in self.attachments or ()}
