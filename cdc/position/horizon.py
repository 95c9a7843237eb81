"""Computes the horizon: the xid below which every transaction is acknowledged.

The relay periodically takes a *sample*: the server's current snapshot together with its
WAL position. A sample's ``xmin`` becomes the horizon once the sample's LSN is
acknowledged, because every older transaction committed before that LSN. After a slot is
lost, the horizon bounds the rows to examine; it does not say which of them are missing.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from cdc.position.record import Running
from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import Collection

    from cdc.position.record import Position, TransactionSample
    from slots.lsn import Lsn

MAX_SAMPLES: Final = 24
"""How many snapshots a position keeps. Beyond that, the older half is thinned out."""

_MAX_RUNNING: Final = 16


def sampled(position: Position, sample: TransactionSample) -> Position:
    """Return the position with a server snapshot added to its recent ones.

    The snapshot is ignored unless its LSN is higher than theirs.
    """
    if position.coverage.samples and sample.lsn <= position.coverage.samples[-1].lsn:
        return position
    samples = (*position.coverage.samples, sample)
    if len(samples) > MAX_SAMPLES:
        half = len(samples) // 2
        samples = samples[:half:2] + samples[half:]
    return position.with_coverage(samples=samples)


def acknowledged(position: Position, end_lsn: Lsn) -> Position:
    """Return the position after the sink has acknowledged everything to ``end_lsn``.

    This also advances the horizon, the xid below which every transaction is
    acknowledged, using the server snapshots that were recorded up to that LSN.
    """
    horizon, running = position.coverage.horizon, position.coverage.running
    for sample in position.coverage.samples:
        if sample.lsn <= end_lsn:
            horizon = max(horizon or 0, sample.xmin)
            if sample.running:
                oldest = sample.running[:_MAX_RUNNING]
                running = Running(sample.lsn, oldest, sample.savepoints)
    if running is not None and running.xids[0] != horizon:
        running = None
    overlap = position.recovery.overlap
    if overlap is not None and end_lsn >= overlap.until:
        overlap = None
    starts = tuple(start for start in position.epoch_starts if start > end_lsn)
    return (
        replace(position, end_lsn=end_lsn, epoch_starts=starts)
        .with_coverage(horizon=horizon, running=running)
        .with_recovery(overlap=overlap)
    )


class Passed(NamedTuple):
    """The committed transactions that the relay has moved past, and will not read.

    Attributes:
        below: every transaction with a lower xid is passed.
        listed_below: a transaction below this xid is passed too, unless it is in
            ``unfinished``.
        unfinished: the transactions and subtransactions that were open in the newest
            recorded snapshot whose LSN is acknowledged.

    """

    below: int = 0
    listed_below: int = 0
    unfinished: frozenset[int] = frozenset()

    def includes(self, xid: int, txid: int = 0) -> bool:
        """Return whether the relay has moved past the transaction that wrote a row.

        ``xid`` may be that of a savepoint. With polling, also pass the row's ``txid``
        column, which names the top-level transaction.
        """
        return xid < self.below or (
            xid < self.listed_below and self.unfinished.isdisjoint((xid, txid))
        )


def passed(position: Position, still_open: Collection[int]) -> Passed:
    """Return the committed transactions that the relay will not read any more.

    These include all below the xid stored as the position's horizon. One long
    transaction holds that xid back, although the relay may have published many later
    ones. While it is in ``still_open``, it has no visible rows, so those later
    transactions are included too.

    Once it has committed, any higher xid could belong to one of its savepoints. With
    polling, a row's ``txid`` names its top-level transaction; with a slot, the position
    lists the savepoints' xids.
    """
    coverage = position.coverage
    horizon, running = coverage.horizon or 0, coverage.running
    if running is None or running.xids[:1] != (horizon,):
        return Passed(horizon)
    # The sample is gone if the relay has moved to another WAL history or source.
    limits = [sample.xmax for sample in coverage.samples if sample.lsn == running.lsn]
    if not limits or running.lsn > position.end_lsn:
        return Passed(horizon)
    if len(running.xids) == _MAX_RUNNING:
        limits.append(running.xids[-1])
    below = min(limits + [xid for xid in running.xids if xid not in still_open])
    if position.polling.poll is None:
        limits.append(running.savepoints.below)
    unfinished = frozenset((*running.xids, *running.savepoints.xids))
    return Passed(below, min(limits), unfinished)


def passed_below(position: Position, still_open: Collection[int]) -> int:
    """Return the xid below which the relay has passed every committed transaction."""
    return passed(position, still_open).below


def horizon_at(position: Position, lsn: Lsn) -> int | None:
    """Return a lower bound on the xids that commit at or after ``lsn``.

    It comes from the server snapshots that the position recorded up to ``lsn``. The
    position's own bound (its horizon) counts too, unless ``lsn`` is before the
    position. Returns None if neither gives a bound.
    """
    known = [sample.xmin for sample in position.coverage.samples if sample.lsn <= lsn]
    if lsn >= position.end_lsn and position.coverage.horizon is not None:
        known.append(position.coverage.horizon)
    return max(known, default=None)


def rewound(position: Position, lsn: Lsn) -> Position:
    """Return the position without what it has learned about xids after ``lsn``.

    Later server snapshots are dropped, and the horizon (the xid below which every
    transaction is acknowledged) is lowered to match.

    This is for a server whose WAL may have diverged after that LSN, and which may
    therefore assign the later xids again.

    If the last published event committed by ``lsn``, its xid cannot be reused, so the
    horizon need not fall below it. That matters after a quiet period, when the
    snapshots from the time of that event have been dropped.
    """
    samples = tuple(sample for sample in position.coverage.samples if sample.lsn <= lsn)
    horizon, stored = horizon_at(position, lsn), position.coverage.horizon
    last = position.last_transaction
    if stored and last and last.end_lsn <= lsn:
        is_passed = xids.precedes(last.xid, stored)
        assigned = xids.full_at_or_before(last.xid, stored) + 1 if is_passed else stored
        horizon = max(horizon or 0, assigned)
    return position.with_coverage(samples=samples, horizon=horizon)


def read_back_from_ms(position: Position, horizon: int) -> int:
    """Return the time from which to search the sink for events of recent transactions.

    These are the transactions with an xid at or above ``horizon``; none of them had
    ended before that time. It is in Unix milliseconds, by the server's clock, and 0 if
    none of the position's recorded snapshots is old enough.
    """
    times = [
        sample.at_ms for sample in position.coverage.samples if sample.xmax <= horizon
    ]
    return max(times, default=0)


def ended_by_ms(position: Position, horizon: int) -> int:
    """Return a time by which every transaction below ``horizon`` had ended.

    In Unix milliseconds. It is the server's time of a recorded snapshot that shows
    this, or else the time at which the position was stored.
    """
    times = [
        sample.at_ms for sample in position.coverage.samples if sample.xmin >= horizon
    ]
    return min(times, default=position.stored_at_ms)
