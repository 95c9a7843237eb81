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
    """Return a copy of the position with ``sample`` added to its server snapshots.

    The position is returned unchanged if it already has a snapshot at the same or a
    higher LSN.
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
    """Describes which committed transactions lie behind the relay's position.

    The relay has *passed* these transactions: it will not read them again.

    Attributes:
        below: the relay has passed every committed transaction with a lower xid.
        listed_below: a second limit. The relay has also passed the committed
            transactions below this xid, except those in ``unfinished``.
        unfinished: the transactions and subtransactions that were open in a recorded
            server snapshot. That snapshot is the newest whose LSN is acknowledged.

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

    The position stores a *horizon*, the xid below which every transaction is
    acknowledged. The result includes all of those transactions, and may include more.

    For example, a long transaction with xid 100 keeps the horizon at 100 while the
    relay publishes 101 to 200. As long as 100 is in ``still_open``, its rows are
    invisible, so every visible row with an xid up to 200 is behind the relay.

    Once 100 has committed, a row with xid 150 could come from one of its savepoints.
    With polling, the row's ``txid`` column reveals this, because it names the top-level
    transaction. With a slot, the position lists the xids of the savepoints.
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
    """Return the xid below which no committed transaction remains to be read."""
    return passed(position, still_open).below


def horizon_at(position: Position, lsn: Lsn) -> int | None:
    """Return a lower bound on the xids that commit at or after ``lsn``.

    The bound is the highest ``xmin`` of the server snapshots that ``position`` recorded
    up to ``lsn``. The position also stores an xid below which every transaction is
    acknowledged. That xid is used if it is higher and the position is not past ``lsn``.
    Returns None if no bound is known.
    """
    known = [sample.xmin for sample in position.coverage.samples if sample.lsn <= lsn]
    if lsn >= position.end_lsn and position.coverage.horizon is not None:
        known.append(position.coverage.horizon)
    return max(known, default=None)


def rewound(position: Position, lsn: Lsn) -> Position:
    """Return the position without the xid information recorded after ``lsn``.

    Use this if the server's WAL may have diverged after ``lsn``, as in a failover. The
    server may then assign the later xids again.

    Server snapshots taken after ``lsn`` are dropped. The *horizon*, the xid below which
    every transaction is acknowledged, is recomputed from the remaining snapshots.

    After a quiet period, all snapshots may be newer than ``lsn``. The last published
    transaction is therefore used too: if it committed by ``lsn``, its xid cannot be
    reused, so the horizon is not lowered past that xid.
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
    """Return a time before which no transaction with xid >= ``horizon`` had ended.

    A search of the sink for those transactions' events can start at that time. The time
    is in Unix milliseconds, and comes from a server snapshot recorded in ``position``.
    Returns 0 if no snapshot is old enough.
    """
    times = [
        sample.at_ms for sample in position.coverage.samples if sample.xmax <= horizon
    ]
    return max(times, default=0)


def ended_by_ms(position: Position, horizon: int) -> int:
    """Return a time by which every transaction with xid < ``horizon`` had ended.

    The result is the time of the earliest recorded server snapshot whose ``xmin`` is at
    least ``horizon``. Without such a snapshot, it is the time at which the position was
    stored. Both are in Unix milliseconds.
    """
    times = [
        sample.at_ms for sample in position.coverage.samples if sample.xmin >= horizon
    ]
    return min(times, default=position.stored_at_ms)
