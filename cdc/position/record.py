"""What a relay stores between runs: its progress, and the WAL history it is on.

The record is one flat JSON object in a Kafka topic, a file or a table; the groups of
``Position`` exist only in Python. Fields are added but never renamed, so that a newer
relay can read an older record.

The package's docstring defines horizon, gap, history, epoch and term.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from datetime import UTC, datetime
from functools import cache, cached_property
from typing import Any, Final, NamedTuple, get_args, get_origin, get_type_hints

from cdc.wal import xids
from slots.lsn import ZERO, Lsn
from slots.text import counted

VERSION: Final = 1
POLLING_VERSION: Final = 2
"""Used by a polling relay: older releases would mistake its event numbers for LSNs."""

_OLD_NAMES: Final = {"last_transaction": "anchor"}
"""Renamed fields, which are still stored under their original name."""

_SNAPSHOT: Final = re.compile(r"[0-9]+:[0-9]+:([0-9]+(,[0-9]+)*)?")


class LastTransaction(NamedTuple):
    """The last acknowledged transaction that had events.

    It is used to detect a restored or diverged server, where this xid would not end at
    this LSN.
    """

    end_lsn: Lsn
    xid: int
    committed_at_us: int
    """Unix microseconds; detects a restored server that has reused the same xid."""
    event_id: str = ""
    """The id of its last event. A server that has that row has this transaction."""


class PollId(NamedTuple):
    """Identifies a stored poll. After a restore its number may recur, not its time."""

    first: int
    at_us: int


class TransactionSample(NamedTuple):
    """The server's snapshot bounds and WAL insert position, read in one statement.

    Every transaction below ``xmin`` committed before ``lsn``. No transaction at or
    above ``xmax`` had begun at ``at_ms`` (Unix milliseconds). ``running`` lists the
    open transactions between the two in ascending order, if they are known; that list
    is not stored with the sample.
    """

    xmin: int
    xmax: int
    lsn: Lsn
    at_ms: int
    running: tuple[int, ...] = ()


class Running(NamedTuple):
    """The oldest transactions that were open at the sample with this LSN."""

    lsn: Lsn
    xids: tuple[int, ...]


class Overlap(NamedTuple):
    """Transactions that the new slot streams although a resnapshot published them.

    They commit before ``until`` and are visible in ``snapshot``, which uses Postgres'
    notation ``xmin:xmax:xip,xip``. Only top-level xids can be tested, because a
    snapshot does not list subtransactions.
    """

    snapshot: str
    until: Lsn

    def shows(self, xid: int) -> bool:
        """Return whether a committed transaction is visible in the snapshot.

        ``xid`` has 32 bits, as in the stream, and must be within two billion
        transactions of the snapshot.
        """
        xmin, xmax, running = self.snapshot.split(":")
        if not xids.precedes(xid, int(xmax)):
            return False
        full = xids.full_at_or_before(xid, int(xmax))
        return full < int(xmin) or str(full) not in running.split(",")


class Latest(NamedTuple):
    """The newest timestamp among a gap's rows, as Postgres prints it in UTC."""

    column: str
    time: str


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
    """A table whose rows the relay publishes.

    Attributes:
        table: its oid.
        since: a partition attached by this transaction or a later one may contain rows
            that were never streamed as this table's.
        gaps: the xid ranges whose rows may be unpublished, sorted and disjoint.

    """

    table: int
    since: int
    gaps: tuple[Gap, ...]


class Copies(NamedTuple):
    """Limits that identify rows copied into the outbox with their old ``txid``.

    Polling never selects such a row. Its ``xmin`` is far from its ``txid``, but that is
    also true of a row that was updated, or inserted in a savepoint; these limits
    exclude both cases. All transaction ids are 64-bit.

    Attributes:
        epoch: the epoch in which these transaction ids are valid.
        since: row versions of older transactions are described by the gaps alone.
        end: the first transaction after a switch to a slot, which does publish copied
            rows.
        updated_before: row versions of older transactions may be updates.
        savepoint_lead: the largest ``xmin - txid`` of a polled row.
        updates: a digest that changes when an outbox table is updated or rewritten.

    """

    epoch: int
    since: int
    end: int
    updated_before: int
    savepoint_lead: int
    updates: str


class WriteCounters(NamedTuple):
    """The server's cumulative statistics, summed over the outbox tables.

    Attributes:
        scope: counters are only comparable while this digest stays the same.
        inserted: includes rollbacks, as do ``updated`` and ``deleted``.
        committed: committed inserts, updates and deletes since the last ANALYZE.

    """

    scope: str
    inserted: int
    updated: int
    deleted: int
    committed: int


class Tally(NamedTuple):
    """Compares polled rows with the inserts that the server has counted.

    Attributes:
        counters: the server's statistics when they were last read.
        number: the next event number at that time.
        credit: polled rows that the counters do not include yet, because sessions
            report their statistics with a delay.
        old_credit: credit from the previous period, which expires when the current
            period ends.
        period_ms: when this period began, in milliseconds since 1970.

    """

    counters: WriteCounters
    number: int
    credit: int
    old_credit: int
    period_ms: int


class DeletedRows(NamedTuple):
    """Rows that were deleted before a poll saw them; milliseconds since 1970.

    ``rows`` is 0 if a table was dropped, which leaves no trace of what it held.
    """

    rows: int
    since_ms: int
    until_ms: int

    @property
    def text(self) -> str:
        """Describe the loss."""
        if not self.rows:
            return (
                "an outbox table was dropped and recreated: rows that it received"
                f" between {_utc(self.since_ms)} and {_utc(self.until_ms)} may never"
                " have been published"
            )
        rows = counted(self.rows, "outbox row was", "outbox rows were")
        return (
            f"at least {rows} deleted before being polled, and never published (noticed"
            f" between {_utc(self.since_ms)} and {_utc(self.until_ms)})"
        )

    @property
    def remedy(self) -> str:
        """Say what an operator can do."""
        if not self.rows:
            return (
                "reconcile your consumers; for rows that were copied to the new table,"
                " stop the relay and run: cdc replay --unproven --yes"
            )
        return (
            "reconcile your consumers, and let only walferry delete outbox rows"
            " (CDC_RETENTION__KEEP_S); if the application must delete them, stop the"
            " relay and run: cdc switch slot"
        )


def _utc(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


@dataclass(frozen=True, slots=True, kw_only=True)
class Unfinished:
    """A resnapshot in progress.

    Attributes:
        run_id: the value in the ``cdc.replay`` header of its events.
        bounds: the operator's bounds, for resuming after a crash.
        began_at_ms: this run published nothing before that time.
        slot_at: the start LSN of the slot that it created; 0 until then. A slot still
            at that LSN may be dropped and recreated without confirmation.
        had_other_bounds: an earlier attempt used different bounds, so events outside
            these bounds carry the run id too.

    """

    run_id: str
    bounds: Mapping[str, str]
    began_at_ms: int
    slot_at: Lsn = ZERO
    had_other_bounds: bool = False

    def resumed(self, bounds: Mapping[str, str]) -> Unfinished:
        """Return the record for resuming this resnapshot with the given bounds."""
        had_others = self.had_other_bounds or bounds != self.bounds
        return replace(self, bounds=bounds, had_other_bounds=had_others)


class PastResnapshot(NamedTuple):
    """A finished resnapshot, whose events are newer than all rows below ``follows``.

    ``follows`` is a transaction id. A later replay of an older row must not overwrite
    what the resnapshot published for the same key.
    """

    run_id: str
    epoch: int
    follows: int


class FailedTransaction(NamedTuple):
    """A transaction at which the relay failed, and which an operator may skip."""

    commit_lsn: Lsn
    is_decodable: bool
    """Whether the stream can be read past it; otherwise the slot has to be moved."""


class LastStop(NamedTuple):
    """Why the relay last stopped; ``kind`` is the error's kind, or ``requested``."""

    term: int
    at_ms: int
    kind: str
    reason: str
    remedy: str
    runbook: str


class LostTopic(NamedTuple):
    """A topic that lost published events.

    Attributes:
        topic: its name. A sink that the audit cannot read gives a description with a
            space instead, such as ``stream outbox``.
        at_ms: when the relay noticed.

    """

    topic: str
    at_ms: int

    @property
    def text(self) -> str:
        """What was lost."""
        at = datetime.fromtimestamp(self.at_ms / 1000, UTC)
        if " " in self.topic:
            return (
                f"{self.topic} was found missing or replaced at {at:%Y-%m-%d %H:%M:%S}"
                " UTC: if it was deleted, its unconsumed events are gone"
            )
        return (
            f"topic {self.topic} was found deleted, recreated or truncated at"
            f" {at:%Y-%m-%d %H:%M:%S} UTC: events that were published to it are gone"
        )

    @property
    def remedy(self) -> str:
        """What an operator can do."""
        if " " in self.topic:
            return (
                "recreate it, then republish with `cdc replay --since TIME`, from the"
                " last event that was consumed; this alarm ends after 24 hours"
            )
        return (
            "`cdc audit` lists those that are still in the outbox, and prints the"
            " command that publishes them again; this alarm ends after 24 hours"
        )


class Outage(NamedTuple):
    """A period without a slot; rows inserted and deleted within it were lost.

    Rows that stayed in the table were published. Times are in Unix milliseconds.
    """

    since_lsn: Lsn | None
    """None if the WAL history has changed, so that the LSNs cannot be compared."""
    until_lsn: Lsn
    since_ms: int
    until_ms: int

    @property
    def text(self) -> str:
        """Say what may be missing."""
        return (
            "rows that were both inserted and deleted while there was no slot are not"
            f" published, and it is unknown whether there were any: between {self}"
        )

    @property
    def remedy(self) -> str:
        """Say what an operator can do."""
        return (
            "if only walferry deletes outbox rows, there were none; otherwise reconcile"
            " your consumers; to clear this alarm, stop the relay briefly and run: cdc"
            f" adopt --accept-gap {self.until_lsn}"
        )

    def __str__(self) -> str:
        since, until = _utc(self.since_ms), _utc(self.until_ms)
        begins = "an unknown position" if self.since_lsn is None else self.since_lsn
        return f"{begins}, {since}, and {self.until_lsn}, {until}"


class TableIdentity(NamedTuple):
    """An outbox table; ``txid_column`` is that column's number, or 0 without one."""

    name: str
    oid: int
    txid_column: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The server, tables, slot and publication that a position describes.

    Attributes:
        system_id: the cluster's system identifier.
        timeline: the cluster's timeline.
        database: the database's name.
        database_oid: 0 in a position from before 0.3.0.
        tables: the outbox tables; empty in a position from before 0.3.0.
        former_tables: the tables that the relay read before they were replaced, or
            before it was reconfigured to read others. The slot may still have their
            rows.
        may_move: an operator has confirmed that the next list of tables is this
            relay's, even if it shares none with ``tables``.
        slot: the slot's name.
        plugin: the slot's output plugin.
        fingerprint: the catalog version of each part of the publication.
        server_started_us: the start time of the postmaster whose WAL history has been
            verified, in microseconds since 1970; 0 if none has been.

    """

    system_id: str
    timeline: int
    database: str
    slot: str
    plugin: str
    database_oid: int = 0
    tables: tuple[TableIdentity, ...] = ()
    former_tables: tuple[TableIdentity, ...] = ()
    may_move: bool = False
    fingerprint: Mapping[str, str] = field(default_factory=dict)
    server_started_us: int = 0


@dataclass(frozen=True, kw_only=True)
class Coverage:
    """Which outbox rows are known to be published.

    Attributes:
        horizon: a full transaction id. All events that the source delivered from older
            transactions are acknowledged. None until a first value is known.
        covered: the tables whose rows are published, with their gaps. Nothing is proven
            about any other table.
        samples: recent snapshots of the server, newest last. Each one's xmin becomes
            the horizon once its LSN is acknowledged.
        running: the transactions that were open at the newest acknowledged sample, if
            there were any.
        additions_at_ms: identifies the last record of added tables that was applied.
        switch_epochs: the latest consecutive epochs between which only the source
            changed (``cdc switch``), so that they share their transaction ids.
        resnapshots: the latest resnapshots that left unproven or skipped rows behind.
        copies: the limits that identify copied rows; None if the relay has never
            polled.

    """

    horizon: int | None = None
    covered: tuple[Covered, ...] = ()
    samples: tuple[TransactionSample, ...] = ()
    running: Running | None = None
    additions_at_ms: int = 0
    switch_epochs: tuple[int, ...] = ()
    resnapshots: tuple[PastResnapshot, ...] = ()
    copies: Copies | None = None

    @cached_property
    def by_table(self) -> Mapping[int, Covered]:
        """The entries of ``covered``, by oid."""
        return {covered.table: covered for covered in self.covered}


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkingState:
    """Enough about the parking store to notice that it was lost.

    Attributes:
        has_parked: events were parked when the position was written.
        held_event: the position of one event that was parked or skipped then.
        held_xid: no parked or skipped event is from an earlier transaction.

    """

    has_parked: bool = False
    held_event: str = ""
    held_xid: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryState:
    """Interruptions of the stream, and what was decided about them.

    Attributes:
        unfinished: a resnapshot that has not completed.
        overlap: transactions that the new slot streams although a resnapshot has
            published them.
        given_up: undelivered events that commit below this LSN are skipped. The server
            may forget that the slot was advanced there.
        doubt: why the server's WAL history may differ from the one that the relay has
            read; empty if nothing suggests that.
        recovered: causes of slot loss that were recovered from automatically.
        failed: the transaction that stopped the last session, if one did.
        skipped: commit LSNs of the transactions that an operator has skipped.
        outage: the last period without a slot, until an operator accepts it.
        lost_topics: topics that were recently found deleted or truncated.

    """

    unfinished: Unfinished | None = None
    overlap: Overlap | None = None
    given_up: Lsn = ZERO
    doubt: str = ""
    recovered: tuple[str, ...] = ()
    failed: FailedTransaction | None = None
    skipped: tuple[Lsn, ...] = ()
    outage: Outage | None = None
    lost_topics: tuple[LostTopic, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class PollingState:
    """A polling relay's progress. Every LSN in its position is an event number.

    Attributes:
        poll: the poll that ``end_lsn`` lies in or ends; None with a slot.
        recounts: how often deleted rows have shifted the numbers within a poll.
        tally: the comparison of polled rows with the server's insert count; None until
            the relay has run.
        deleted_rows: a recent loss; None if there was none.

    """

    poll: PollId | None = None
    recounts: int = 0
    tally: Tally | None = None
    deleted_rows: DeletedRows | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """A relay's checkpoint. Related fields are grouped into nested records.

    Attributes:
        name: the relay's name, and the record's key.
        term: incremented whenever a relay starts to lead; the highest term wins.
        epoch: the first part of ``cdc.position``; incremented when the WAL history
            changes, as after a restore.
        epoch_starts: where the latest epochs begin in the WAL, if they begin at a
            timeline switch that ``end_lsn`` has not reached.
        end_lsn: everything up to here is acknowledged. The slot is never confirmed
            beyond it.
        last_transaction: None before the first event.
        stored_at_ms: when the record was written, in milliseconds since 1970.
        appends_once: whether the sink deduplicated; None if that was not recorded.
        last_stop: the latest stop that a relay could record.

    """

    name: str
    term: int
    epoch: int
    end_lsn: Lsn
    epoch_starts: tuple[Lsn, ...] = ()
    last_transaction: LastTransaction | None = None
    stored_at_ms: int = 0
    appends_once: bool | None = None
    last_stop: LastStop | None = None

    identity: Identity
    coverage: Coverage = Coverage()
    parking: ParkingState = ParkingState()
    recovery: RecoveryState = RecoveryState()
    polling: PollingState = PollingState()

    def with_identity(self, **changes: Any) -> Position:
        """Return a copy with these fields of ``identity`` replaced."""
        return replace(self, identity=replace(self.identity, **changes))

    def with_coverage(self, **changes: Any) -> Position:
        """Return a copy with these fields of ``coverage`` replaced."""
        return replace(self, coverage=replace(self.coverage, **changes))

    def with_parking(self, **changes: Any) -> Position:
        """Return a copy with these fields of ``parking`` replaced."""
        return replace(self, parking=replace(self.parking, **changes))

    def with_recovery(self, **changes: Any) -> Position:
        """Return a copy with these fields of ``recovery`` replaced."""
        return replace(self, recovery=replace(self.recovery, **changes))

    def with_polling(self, **changes: Any) -> Position:
        """Return a copy with these fields of ``polling`` replaced."""
        return replace(self, polling=replace(self.polling, **changes))

    @property
    def own_epochs(self) -> tuple[int, ...]:
        """The epochs whose transaction ids are known to be this server's."""
        switched = self.coverage.switch_epochs
        return switched if self.epoch in switched else (self.epoch,)

    def epoch_at(self, lsn: int) -> int:
        """Return the epoch of a transaction that commits at ``lsn``.

        An event keeps its ``cdc.position`` across a failover: sinks deduplicate by it.
        """
        return self.epoch - sum(lsn < start for start in self.epoch_starts)

    def document(self) -> bytes:
        """Return the record as JSON."""
        members = {"version": VERSION, **_members(self)}
        if self.polling.poll is None:
            for one in fields(PollingState):
                del members[one.name]
        else:
            members["version"] = POLLING_VERSION
        return json.dumps(members, separators=(",", ":")).encode()


def parse(document: bytes) -> Position:
    """Parse a stored position.

    Raises:
        ValueError: it is malformed, or has an unknown version. Nothing is guessed,
            because a wrong position is worse than none.

    """
    try:
        found: dict[str, Any] = json.loads(document)
        version = POLLING_VERSION if found.get("poll") else VERSION
        if isinstance(found["version"], int) and found["version"] > POLLING_VERSION:
            raise ValueError(
                f"version {found['version']} was written by a newer walferry"
            )
        if found["version"] != version:
            raise ValueError(f"version {found['version']!r} is not {version}")
        position: Position = _object(Position, found)
        overlap = position.recovery.overlap
        if overlap and not _SNAPSHOT.fullmatch(overlap.snapshot):
            raise ValueError(f"{overlap.snapshot!r} is not a snapshot")
    except (KeyError, TypeError, AttributeError, RecursionError) as exc:
        raise ValueError(f"{type(exc).__name__}: {exc}") from exc
    return position


def end_of(document: bytes) -> tuple[int, Lsn]:
    """Return the epoch and end LSN of a record, without the cost of validating it."""
    found = json.loads(document)
    end = Lsn.parse(found["end_lsn"])
    later = sum(end < Lsn.parse(start) for start in found["epoch_starts"])
    return found["epoch"] - later, end


_GROUPS: Final = (Identity, Coverage, ParkingState, RecoveryState, PollingState)


def _members(record: Any) -> dict[str, Any]:
    """Return the JSON members of a dataclass, with its groups flattened."""
    members = {}
    for one in fields(record):
        value = getattr(record, one.name)
        if isinstance(value, _GROUPS):
            members.update(_members(value))
        else:
            members[_OLD_NAMES.get(one.name, one.name)] = _plain(value)
    return members


def _plain(value: Any) -> Any:
    """Convert a field's value to its JSON form."""
    if isinstance(value, Lsn):
        return str(value)
    if isinstance(value, TransactionSample):
        value = value[:-1]  # older releases read exactly four members
    if isinstance(value, tuple):
        return [_plain(one) for one in value]
    if isinstance(value, Unfinished):
        return _members(value)
    return dict(value) if isinstance(value, Mapping) else value


_hints: Final = cache(get_type_hints)


def _object(kind: Any, found: dict[str, Any]) -> Any:
    """Build a dataclass from JSON members; missing ones take their defaults."""
    values = {}
    for name, hint in _hints(kind).items():
        if hint in _GROUPS:
            values[name] = _object(hint, found)
        elif (member := _OLD_NAMES.get(name, name)) in found:
            values[name] = _value(hint, found[member])
    return kind(**values)


def _value(kind: Any, found: Any) -> Any:
    """Convert a JSON value to a field's type; raise TypeError if it does not fit.

    There is no coercion: neither a string nor a boolean passes as a number.
    """
    parts = get_args(kind)
    if type(None) in parts:
        return None if found is None else _value(parts[0], found)
    if get_origin(kind) is tuple:
        return tuple(_value(parts[0], one) for one in _value(list, found))
    if get_origin(kind) is Mapping:
        return {name: _value(str, one) for name, one in _value(dict, found).items()}
    if kind is Unfinished:
        return _object(kind, _value(dict, found))
    if kind is TransactionSample:
        found = [*_value(list, found), []]
    if issubclass(kind, tuple):
        types = _hints(kind).values()
        members = zip(types, _value(list, found), strict=True)
        return kind(*(_value(type_, one) for type_, one in members))
    if type(found) is not (str if kind is Lsn else kind):
        raise TypeError(f"{found!r} is not of type {kind.__name__}")
    return Lsn.parse(found) if kind is Lsn else found
