"""The part of a position that records interruptions of the stream.

That includes the *skipped LSNs*: the commit LSNs of the transactions that an operator
has told the relay, with ``cdc adopt``, not to publish.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple, Self

from cdc.wal import xids
from slots.lsn import ZERO, Lsn


class Overlap(NamedTuple):
    """Identifies already published transactions that a new slot will stream again.

    A resnapshot normally publishes the outbox rows in the snapshot that the new slot
    exports. If the slot cannot export its snapshot, a later snapshot is used.
    Transactions that commit between the two snapshots are then both read from the table
    and streamed.

    These transactions commit before ``until`` and are visible in ``snapshot``, which
    uses Postgres' notation ``xmin:xmax:xip,xip``. Only top-level xids can be tested,
    because a snapshot does not list subtransactions.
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


@dataclass(frozen=True, slots=True, kw_only=True)
class Unfinished:
    """A resnapshot (a recovery of missed events from the table) in progress.

    Attributes:
        run_id: the value in the ``cdc.replay`` header of its events.
        bounds: the options that select the rows, such as ``--since``; kept for resuming
            after a crash.
        began_at_ms: when the resnapshot began. None of its events was published
            earlier.
        slot_at: the start LSN of the new slot, or 0 until the resnapshot has created
            the slot. A resumed attempt may drop and recreate the slot without asking,
            provided that the slot is still at this LSN.
        had_other_bounds: whether an earlier attempt used different bounds. If so,
            events outside the current bounds may carry ``run_id`` too.

    """

    run_id: str
    bounds: Mapping[str, str]
    began_at_ms: int
    slot_at: Lsn = ZERO
    had_other_bounds: bool = False

    def resumed(self, bounds: Mapping[str, str]) -> Self:
        """Return a copy with the given bounds, noting whether they have changed."""
        had_others = self.had_other_bounds or bounds != self.bounds
        return replace(self, bounds=bounds, had_other_bounds=had_others)


class FailedTransaction(NamedTuple):
    """A transaction at which the relay failed, and which an operator may skip."""

    commit_lsn: Lsn
    is_decodable: bool
    """Whether the stream can be read past it; otherwise the slot has to be moved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryState:
    """The part of the stored position that tracks failures and their recovery.

    A resnapshot recovers from a lost slot. It creates a new slot, and publishes the
    missed rows from the outbox table.

    Attributes:
        unfinished: a resnapshot that has not completed.
        overlap: transactions that the new slot streams although a resnapshot has
            published them.
        given_up: the LSN below which undelivered events are skipped. Advancing the slot
            would not skip them reliably, because a server restart may move the slot
            back.
        doubt: the reason to suspect that the server's WAL is not the WAL that the relay
            has read; empty if there is no such reason.
        recovered: the causes of the slot losses that the relay handled automatically.
        failed: the transaction at which the last session failed, or None.
        skipped: commit LSNs of the transactions that an operator has skipped.

    """

    unfinished: Unfinished | None = None
    overlap: Overlap | None = None
    given_up: Lsn = ZERO
    doubt: str = ""
    recovered: tuple[str, ...] = ()
    failed: FailedTransaction | None = None
    skipped: tuple[Lsn, ...] = ()
