"""The part of a position that records interruptions of the stream.

That includes the *skipped LSNs*: the commit LSNs of the transactions that an operator
has told the relay, with ``cdc adopt``, not to publish.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, Self

from cdc.wal.visibility import Visibility
from walferry_base.lsn import ZERO, Lsn

FIRST: Final = "first"
"""The key in ``Unfinished.bounds`` that marks a relay's first snapshot.

Its value is the condition for the rows that are already published, or empty.
"""

_LOOP_MS: Final = 3_600_000
"""A slot that is lost again so soon after a recovery would go on being lost."""


class Overlap(NamedTuple):
    """Identifies already published transactions that a new slot will stream again.

    To recover from a lost slot, the relay creates a new slot and publishes missed rows
    from the outbox table. If the slot cannot export its snapshot, the table is read in
    a later snapshot. Transactions that commit in between are both read and streamed.

    Attributes:
        snapshot: the snapshot in which the table was read, as ``xmin:xmax:xip,xip``. It
            does not list subtransactions, so test only top-level xids against it.
        until: an LSN before which all the affected transactions committed.

    """

    snapshot: str
    until: Lsn

    def shows(self, xid: int) -> bool:
        """Return whether a committed transaction is visible in the snapshot.

        ``xid`` has 32 bits, as in the stream, and must be within two billion
        transactions of the snapshot.
        """
        return Visibility.parse(self.snapshot).shows(xid)


@dataclass(frozen=True, slots=True, kw_only=True)
class Unfinished:
    """The state needed to resume a recovery that publishes missed outbox rows.

    Attributes:
        run_id: the value of the ``cdc.replay`` header on the recovered events.
        bounds: the command-line options that select the rows, such as ``--since``.
        began_at_ms: when the recovery began, before it published any event.
        slot_at: the start LSN of the replication slot that the recovery has created, or
            0 if there is no slot yet. If the slot is still at this LSN, a later attempt
            may recreate the slot without asking the operator.
        had_other_bounds: whether an earlier attempt used different options. If so,
            events that ``bounds`` does not select may carry ``run_id`` too.

    """

    run_id: str
    bounds: Mapping[str, str]
    began_at_ms: int
    slot_at: Lsn = ZERO
    had_other_bounds: bool = False

    def resumed(self, bounds: Mapping[str, str]) -> Self:
        """Return the state for a new attempt at this interrupted recovery.

        ``bounds`` holds the new attempt's options, such as ``--since``. If the options
        have changed, the result has ``had_other_bounds`` set.
        """
        had_others = self.had_other_bounds or bounds != self.bounds
        return replace(self, bounds=bounds, had_other_bounds=had_others)


class FailedTransaction(NamedTuple):
    """A transaction that the relay failed to process, and an operator may skip."""

    commit_lsn: Lsn
    is_decodable: bool
    """Whether the stream can be read past it; otherwise the slot has to be moved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryState:
    """The part of the relay's saved progress that tracks failures and recoveries.

    To recover from a lost slot, the relay creates a new slot and publishes the missed
    rows from the outbox table.

    Attributes:
        unfinished: the recovery that has started but not completed, if any.
        on_copy: the same for a recovery on a copy of the database, while the position
            still describes the original.
        overlap: the transactions that a recovery has published, and that the new slot
            will stream again.
        given_up: the LSN below which the relay skips events, even undelivered ones.
            Advancing the slot is not enough, because a server restart may move it back.
        doubt: why the server's WAL may differ from what the relay read earlier, as
            after a restore from a backup. It is empty if nothing suggests a difference.
        recovered: the causes of the slot losses that the relay handled automatically.
        recovered_at_ms: when the last recovery ended, in Unix milliseconds.
        failed: the transaction that the relay last failed to process, or None.
        skipped: commit LSNs of the transactions that an operator has skipped.

    """

    unfinished: Unfinished | None = None
    on_copy: Unfinished | None = None
    overlap: Overlap | None = None
    given_up: Lsn = ZERO
    doubt: str = ""
    recovered: tuple[str, ...] = ()
    recovered_at_ms: int = 0
    failed: FailedTransaction | None = None
    skipped: tuple[Lsn, ...] = ()

    def recent_losses(self, now_ms: int) -> tuple[str, ...]:
        """Return the causes in ``recovered`` whose return would now be a loop."""
        return self.recovered if now_ms - self.recovered_at_ms < _LOOP_MS else ()
