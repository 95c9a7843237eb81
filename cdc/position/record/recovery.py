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
    """The transactions that a resnapshot has published, and its new slot will resend.

    There are some only if the slot could not export its snapshot, so that the
    resnapshot had to use a later one.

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


@dataclass(frozen=True, slots=True, kw_only=True)
class Unfinished:
    """A resnapshot (a recovery of missed events from the table) in progress.

    Attributes:
        run_id: the value in the ``cdc.replay`` header of its events.
        bounds: the options that select the rows, such as ``--since``; kept for resuming
            after a crash.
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

    def resumed(self, bounds: Mapping[str, str]) -> Self:
        """Return the record for resuming this resnapshot with the given bounds."""
        had_others = self.had_other_bounds or bounds != self.bounds
        return replace(self, bounds=bounds, had_other_bounds=had_others)


class FailedTransaction(NamedTuple):
    """A transaction at which the relay failed, and which an operator may skip."""

    commit_lsn: Lsn
    is_decodable: bool
    """Whether the stream can be read past it; otherwise the slot has to be moved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryState:
    """Interruptions of the stream, and what was decided about them.

    Attributes:
        unfinished: a resnapshot that has not completed.
        overlap: transactions that the new slot streams although a resnapshot has
            published them.
        given_up: undelivered events that commit below this LSN are skipped. Advancing
            the slot is not enough, because a server restart may move it back.
        doubt: why the server's WAL history may differ from the one that the relay has
            read; empty if nothing suggests that.
        recovered: causes of slot loss that were recovered from automatically.
        failed: the transaction that stopped the last session, if one did.
        skipped: commit LSNs of the transactions that an operator has skipped.

    """

    unfinished: Unfinished | None = None
    overlap: Overlap | None = None
    given_up: Lsn = ZERO
    doubt: str = ""
    recovered: tuple[str, ...] = ()
    failed: FailedTransaction | None = None
    skipped: tuple[Lsn, ...] = ()
