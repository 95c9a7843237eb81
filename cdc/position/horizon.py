"""Derives the horizon, below which every transaction is acknowledged, from samples.

A sample's ``xmin`` becomes the horizon once the sample's LSN is acknowledged, because
every older transaction committed before that LSN. After a slot is lost, the horizon
bounds the rows to examine; it does not say which of them are missing.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from cdc.position.record import Position, TransactionSample
    from slots.lsn import Lsn

MAX_SAMPLES: Final = 24
"""Keeps the position small. Older samples are thinned out, recent ones kept."""


def sampled(position: Position, sample: TransactionSample) -> Position:
    """Append a sample, unless it is not newer than the last one."""
    if position.coverage.samples and sample.lsn <= position.coverage.samples[-1].lsn:
        return position
    samples = (*position.coverage.samples, sample)
    if len(samples) > MAX_SAMPLES:
        half = len(samples) // 2
        samples = samples[:half:2] + samples[half:]
    return position.with_coverage(samples=samples)


def acknowledged(position: Position, end_lsn: Lsn) -> Position:
    """Advance a position to ``end_lsn``, and its horizon with it."""
    horizon = position.coverage.horizon
    for sample in position.coverage.samples:
        if sample.lsn <= end_lsn and (horizon is None or sample.xmin > horizon):
            horizon = sample.xmin
    overlap = position.recovery.overlap
    if overlap is not None and end_lsn >= overlap.until:
        overlap = None
    starts = tuple(start for start in position.epoch_starts if start > end_lsn)
    return (
        replace(position, end_lsn=end_lsn, epoch_starts=starts)
        .with_coverage(horizon=horizon)
        .with_recovery(overlap=overlap)
    )


def horizon_at(position: Position, lsn: Lsn) -> int | None:
    """Return a horizon for everything that committed at ``lsn`` or later.

    None if no sample is old enough. The stored horizon applies only from the stored
    position on.
    """
    known = [sample.xmin for sample in position.coverage.samples if sample.lsn <= lsn]
    if lsn >= position.end_lsn and position.coverage.horizon is not None:
        known.append(position.coverage.horizon)
    return max(known, default=None)


def read_back_from_ms(position: Position, horizon: int) -> int:
    """Return a time before which no transaction at or above ``horizon`` had begun.

    Milliseconds since 1970 by the server's clock; 0 when no sample is old enough.
    """
    times = [
        sample.at_ms for sample in position.coverage.samples if sample.xmax <= horizon
    ]
    return max(times, default=0)


def ended_by_ms(position: Position, horizon: int) -> int:
    """Return a time by which every transaction below ``horizon`` had ended.

    In Unix milliseconds, by the server's clock if a sample provides it.
    """
    times = [
        sample.at_ms for sample in position.coverage.samples if sample.xmin >= horizon
    ]
    return min(times, default=position.stored_at_ms)
