"""Makes a new slot, and publishes the rows that the lost one may have missed.

The new slot comes with an exported snapshot: rows committed before its consistent point
are read from the table, the stream has the rest, without a gap and without an overlap.
What is published carries ``cdc.replay``, and only what the sink does not hold already.

That a resnapshot is under way is stored before the first step, so that after a crash it
is gone through again, and the slot it had made is known for its own.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

import structlog

from cdc.position import (
    Outage,
    PastResnapshot,
    Position,
    SourceMismatch,
    TransactionSample,
    Unfinished,
    republished,
    verify,
)
from cdc.recovery.newer_values import followed_by
from cdc.recovery.publisher import RowPublisher, offering_to_park
from cdc.recovery.triage import Handover
from cdc.relay.leadership import LOCK_WAIT_S
from cdc.retention import unpublished_in
from cdc.sources.slot.completeness import had_no_deletes, tables_in_doubt
from cdc.sources.slot.lease import lead
from cdc.sources.slot.new_slot import create_new_slot, overlap_of, wait_for_transactions
from cdc.sources.slot.resnapshot_plan import Plan, plan_resnapshot
from cdc.table.catalog.history import read_server_state
from cdc.table.snapshot.reader import open_snapshot
from slots.catalog import (
    drop_slot,
    get_slot,
)
from slots.errors import SlotBusy
from slots.lsn import ZERO, Lsn
from slots.postgres import connect

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from cdc.position import LeftOut
    from cdc.recovery.progress import Progress
    from cdc.relay.leadership import RelayConfig
    from cdc.sinks import Sink
    from cdc.sources.slot.lease import Lease
    from cdc.table.snapshot.reader import Snapshot
    from slots.state import Slot

_ANSWER_LIMIT_S: Final = 60.0
_LONGEST_WAIT_S: Final = 3600.0
_PAUSE_S: Final = 0.2
_NS_PER_MS: Final = 1_000_000
_MAX_REMEMBERED: Final = 16
"""Past resnapshots are part of the position, which is written often."""

_log = structlog.get_logger("cdc.recovery")


@dataclass(frozen=True, slots=True, kw_only=True)
class ResnapshotRequest:
    """What is asked for.

    Attributes:
        bounds: ``since``: a time, an id or an LSN; or ``all``; empty for the stored
            horizon.
        may_drop: the old slot may be dropped.
        dry_run: only count.
        slot_timeout_s: how long the new slot may wait for open transactions.
        is_automatic: nobody was asked: of slots that are there, only a lost one may be
            dropped.
        answers: the cause of slot loss that is answered automatically.

    """

    bounds: Mapping[str, str]
    may_drop: bool = False
    dry_run: bool = False
    slot_timeout_s: float = 60.0
    is_automatic: bool = False
    answers: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """What a resnapshot did.

    Attributes:
        progress: rows and bytes.
        plan: what it went by.
        begins_at: where the new slot begins; None for a dry run.
        seconds: how long the publishing took.
        outage: the time without a slot; None if no deleted row can be missing.

    """

    progress: Progress
    plan: Plan
    begins_at: Lsn | None
    seconds: float
    outage: Outage | None = None

    def facts(self) -> dict[str, object]:
        """Return it for machines."""
        return {
            "looked_at": self.progress.rows,
            **self.progress.facts(),
            "seconds": round(self.seconds, 3),
            "begins_at": self.begins_at and str(self.begins_at),
            "lost_from": self.plan.lost_from and str(self.plan.lost_from),
            "window": self.outage and str(self.outage),
        }


class Resnapshot:
    """One resnapshot, from the lock to the stored position.

    The sink is entered and left here.
    """

    def __init__(
        self,
        config: RelayConfig,
        sink: Sink,
        request: ResnapshotRequest,
        on_progress: Callable[[Progress], None],
    ) -> None:
        self._config = config
        self._sink = sink
        self._request = request
        self._on_progress = on_progress

    async def run(self) -> Report:
        """Make it; one that is cancelled is gone through again next time.

        Raises:
            SlotBusy: a relay of this name runs, or somebody streams from the slot.
            OperatorNeeded: it needs a word that was not given; the hint says which.
            SlotNotReady: open transactions hold the new slot up; the hint lists them.
            SourceMismatch: slot or publication did not last while rows were published.

        """
        async with AsyncExitStack() as stack:
            lease = await self._lead(stack)
            plan = await self._plan(lease)
            run = RowPublisher(
                config=self._config,
                sink=self._sink,
                on_progress=self._on_progress,
                leading=lease.leading,
                dry_run=self._request.dry_run,
            )
            await stack.enter_async_context(run)
            plan = plan.reaching_back(run.accounted(plan.position))
            stack.enter_context(offering_to_park(plan.command))
            if run.dry_run:
                async with open_snapshot(lease.connection, None) as snapshot:
                    return await _publish(
                        run, plan, lease, snapshot, plan.position.end_lsn
                    )
            return await self._replace_slot(run, plan, lease)

    async def _lead(self, stack: AsyncExitStack) -> Lease:
        is_automatic = self._request.is_automatic
        # Another relay that has the lock may be answering the same loss: once it is
        # done, there is nothing to answer any more.
        wait_s = 0.0 if is_automatic else LOCK_WAIT_S
        try:
            return await stack.enter_async_context(
                lead(self._config, self._sink.positions, wait_s=wait_s)
            )
        except SlotBusy as exc:
            if is_automatic:
                exc.hint = "that relay will recover the slot"
            raise

    async def _plan(self, lease: Lease) -> Plan:
        try:
            return await plan_resnapshot(
                lease, self._request.bounds, is_automatic=self._request.is_automatic
            )
        except SourceMismatch as exc:
            if self._request.is_automatic:
                # Found out once: an operator is asked from now on.
                known = exc.position
                await lease.write(
                    replace(known, term=known.term + 1).with_recovery(doubt=str(exc))
                )
            raise

    async def _replace_slot(
        self, run: RowPublisher, plan: Plan, lease: Lease
    ) -> Report:
        # Before anything is stored: an unfinished resnapshot may drop the slot unasked.
        slot = await self._wait_until_unused(plan, lease)
        is_whole = slot is not None and not slot.is_lost
        if is_whole and plan.position.recovery.unfinished is None:
            await wait_for_transactions(lease, timeout_s=self._request.slot_timeout_s)
        position, begun = self._begun(plan, run.run_id)
        run.run_id = begun.run_id
        position = await lease.write(position)
        await lease.confirm()
        if slot is not None:
            await drop_slot(lease.connection, position.identity.slot)
        async with await connect(self._config.target, replication=True) as exporter:
            begins_at, name = await create_new_slot(
                exporter, lease, timeout_s=self._slot_timeout_s(position)
            )
            # From now on an attempt that goes on with this one knows it for its own.
            begun = replace(begun, slot_at=begins_at)
            await lease.write(position.with_recovery(unfinished=begun))
            async with open_snapshot(lease.connection, name) as snapshot:
                overlap = None if name else await overlap_of(lease.connection)
                report = await _publish(run, plan, lease, snapshot, begins_at)
                left_out = await snapshot.left_out(
                    self._config.source, self._config.mapping, plan.bounds
                )
                past = await _with_this_run(run, plan, lease, snapshot, left_out)
                doubts = None
                if _covers_outage(lease, plan, position, left_out):
                    doubts = await tables_in_doubt(
                        lease.connection, snapshot, self._config, position
                    )
        shown_until = begins_at if overlap is None else overlap.until
        taken = TransactionSample(
            snapshot.xmin, snapshot.xmax, shown_until, snapshot.at_ms
        )
        outage = position.recovery.outage and position.recovery.outage._replace(
            until_lsn=begins_at, until_ms=taken.at_ms
        )
        if outage is not None and doubts is not None:
            period = {"since_ms": outage.since_ms, "until_ms": outage.until_ms}
            if await had_no_deletes(lease.connection, doubts, **period):
                outage = None
        position = (
            replace(
                republished(position, left_out, next_xid=taken.xmax), end_lsn=begins_at
            )
            .with_recovery(overlap=overlap, unfinished=None, doubt="", outage=outage)
            .with_coverage(
                horizon=taken.xmin,
                samples=(*position.coverage.samples, taken),
                resnapshots=past,
            )
        )
        await lease.confirm()
        position = await lease.write(run.annotate(position))
        # While rows were published the new slot may have been lost, or a table taken
        # out of its publication: then the stream does not have what follows.
        async with lease.connection.within(_ANSWER_LIMIT_S):
            verify(
                position,
                await read_server_state(
                    lease.connection, lease.replication, self._config.source
                ),
            )
        if outage is not None:
            _log.warning("outage_left", window=str(outage), remedy=outage.remedy)
        return replace(report, begins_at=begins_at, outage=outage)

    def _slot_timeout_s(self, position: Position) -> float:
        """Return how long the new slot may wait for open transactions.

        Nobody looks on at an automatic one: it says whom it waits for, and tries again
        for as long as all attempts before it together, or it would never succeed where
        transactions are always longer.
        """
        limit_s = self._request.slot_timeout_s
        begun = position.recovery.unfinished
        if not self._request.is_automatic or begun is None:
            return limit_s
        since_s = (time.time_ns() // _NS_PER_MS - begun.began_at_ms) / 1000
        return min(max(limit_s, since_s), _LONGEST_WAIT_S)

    def _begun(self, plan: Plan, run_id: str) -> tuple[Position, Unfinished]:
        """Return the position of a resnapshot under way, and what it says of that."""
        known, request = plan.position, self._request
        begun = known.recovery.unfinished or Unfinished(
            run_id=run_id,
            bounds=plan.bounds_given,
            began_at_ms=time.time_ns() // _NS_PER_MS,
        )
        begun = begun.resumed(plan.bounds_given)
        answered = dict.fromkeys((*known.recovery.recovered, request.answers))
        outage = known.recovery.outage
        if outage is None and plan.left_at_ms:
            left = plan.lost_from
            outage = Outage(left, left or ZERO, plan.left_at_ms, begun.began_at_ms)
        position = known.with_recovery(
            unfinished=begun,
            outage=outage,
            # An operator's command starts the count of automatic ones again.
            recovered=tuple(filter(None, answered)) if request.is_automatic else (),
        )
        return position, begun

    async def _wait_until_unused(self, plan: Plan, lease: Lease) -> Slot | None:
        """Return the slot that is to be dropped, once nobody streams from it.

        What a killed attempt was making is in use until the server notices, and it does
        not while it waits for open transactions.

        Raises OperatorNeeded when nobody has said that it may be dropped.
        """
        name, request = self._config.source.slot, self._request
        is_begun = plan.position.recovery.unfinished is not None
        wait_s = request.slot_timeout_s if is_begun else LOCK_WAIT_S
        deadline = time.monotonic() + wait_s
        while (slot := await get_slot(lease.connection, name)) is not None:
            is_dead = request.is_automatic and slot.is_lost
            plan.refuse_drop(slot, may_drop=request.may_drop or is_dead)
            if not slot.active:
                return slot
            if time.monotonic() >= deadline:
                raise SlotBusy(
                    f"slot {name} is in use by pid {slot.active_pid}",
                    hint=f"stop its consumer, then: {plan.command}",
                )
            await asyncio.sleep(_PAUSE_S)
        return None


async def _publish(
    run: RowPublisher, plan: Plan, lease: Lease, snapshot: Snapshot, stream_at: Lsn
) -> Report:
    began_at, gaps = time.monotonic(), None
    if plan.bounds.horizon is not None:
        gaps = await unpublished_in(lease.connection, plan.position, plan.tables)
    handover = Handover(plan.position, stream_at, gaps)
    progress = await run.publish(
        snapshot, plan.bounds, handover, since_ms=plan.read_back_from_ms
    )
    seconds = time.monotonic() - began_at
    return Report(progress=progress, plan=plan, begins_at=None, seconds=seconds)


async def _with_this_run(
    run: RowPublisher,
    plan: Plan,
    lease: Lease,
    snapshot: Snapshot,
    left_out: Mapping[int, LeftOut],
) -> tuple[PastResnapshot, ...]:
    """Return the resnapshots whose records a later replay must not overwrite."""
    position = plan.position
    covered = republished(position, left_out, next_xid=snapshot.xmax).coverage.covered
    if not run.store.log.skipped and not any(table.gaps for table in covered):
        return ()
    unfinished = position.recovery.unfinished
    if unfinished and unfinished.resumed(plan.bounds_given).had_other_bounds:
        return position.coverage.resnapshots  # the run id is on older rows, too
    gaps = await unpublished_in(lease.connection, position, plan.tables)
    follows = await followed_by(
        lease.connection, snapshot, run.config, plan.bounds, position, gaps=gaps
    )
    this = PastResnapshot(run.run_id, position.epoch, follows)
    return (*position.coverage.resnapshots, this)[-_MAX_REMEMBERED:]


def _covers_outage(
    lease: Lease, plan: Plan, position: Position, left_out: Mapping[int, LeftOut]
) -> bool:
    """Tell whether all surviving rows of the outage were read, on the same server."""
    known, outage = lease.position(), position.recovery.outage
    return (
        known is not None
        and known.identity.timeline == position.identity.timeline
        and outage is not None
        and plan.lost_from is not None
        and outage.since_lsn == plan.lost_from
        and all(
            one.end <= (position.coverage.horizon or 0) for one in left_out.values()
        )
    )
