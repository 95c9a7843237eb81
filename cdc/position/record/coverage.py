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

    Every transaction below ``xmin`` committed before ``lsn``. No transaction at or
    above ``xmax`` had ended at ``at_ms`` (Unix milliseconds). ``running`` lists the
    open transactions between the two in ascending order, if they are known. Neither it
    nor ``savepoints`` is stored with the sample.
    """

    xmin: int
    xmax: int
    lsn: Lsn
    at_ms: int
    running: tuple[int, ...] = ()
    savepoints: Savepoints = Savepoints()


class Running(NamedTuple):
    """The oldest transactions that were open in the snapshot recorded at ``lsn``."""

    lsn: Lsn
    xids: tuple[int, ...]
    savepoints: Savepoints = Savepoints()


class Latest(NamedTuple):
    """The newest timestamp among a range of rows that may be unpublished.

    ``time`` is in UTC, as Postgres prints it, and ``column`` is the column that it came
    from. ``column`` is empty if the time may have come from the clock instead. The time
    must then be converted for a column that holds local times.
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

    It includes the full xids from ``first`` up to, but excluding, ``end``. An UPDATE
    gives a row a new xid, so a row with a higher xid is outside the gap only if it is
    newer than ``latest``, which is None if the table has no time column.
    """

    first: int
    end: int
    latest: Latest | None = None


class Covered(NamedTuple):
    """An outbox table that the relay publishes, and which rows it may have missed.

    Attributes:
        table: its oid.
        since: a partition attached by this transaction or a later one may contain rows
            that were never streamed as this table's.
        gaps: the xid ranges whose rows may be unpublished, sorted and disjoint.

    """

    table: int
    since: int
    gaps: tuple[Gap, ...]


class Attachment(NamedTuple):
    """A transaction that attached an existing table as a partition, or may have.

    The rows that the table had at that point have xids below ``end``, and were written
    before ``at_ms`` (Unix milliseconds), which is 0 if it is unknown. ``end`` is 0 if
    the table was empty.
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
        xmin: the relay has seen the partitions of all older transactions.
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

    Its events are newer than every row whose transaction id is below ``follows``. It is
    remembered so that a later replay of such a row does not overwrite the newer value
    of the same key in a compacted topic.
    """

    run_id: str
    epoch: int
    follows: int


class SlotTakeover(NamedTuple):
    """Records that the relay took over another publisher's slot, such as Debezium's.

    That publisher may have delivered the rows with an xid below ``end``, on the server
    with this system identifier.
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
        attachments: the transactions that may have run ATTACH PARTITION on those
            tables, from each one's ``Covered.since`` on. The rows that such a partition
            already had were never streamed. None if the relay has never recorded these
            transactions.
        partition_check: the relay's latest check for newly attached partitions.
        samples: recent snapshots of the server, each with the LSN at that time, newest
            last. Once that LSN is acknowledged, the snapshot's xmin becomes the
            horizon.
        running: the transactions that were open in the newest snapshot whose LSN is
            acknowledged, if there were any.
        additions_at_ms: ``cdc init`` may not write the relay's position, so it lists
            the tables that it adds in a separate record. This is the timestamp of the
            last such record that the relay has merged into ``covered``.
        switch_epochs: the latest consecutive epochs (the first part of
            ``cdc.position``) that only ``cdc switch`` separates. Unlike a restore, a
            switch between slot and polling leaves their xids comparable.
        history_at_switch: the first event known to come from this server, as of the
            last ``cdc switch``; see ``Position.history_start``.
        resnapshots: the latest resnapshots that left skipped or possibly unpublished
            rows behind. A replay of those rows must not overwrite their newer events.
        restored_seq: rows up to this ``seq`` were restored with the ``txid`` of another
            cluster, which this one may assign again; 0 if a recovery has found no such
            row.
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
