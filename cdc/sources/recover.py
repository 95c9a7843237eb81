"""``cdc recover``: diagnoses a relay, and runs the steps that get it going again."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING

from cdc.errors import OperatorNeeded
from cdc.position.diagnosis import MismatchCause, Step, steps_for
from cdc.recovery.assessment import count_missing, count_unproven
from cdc.recovery.progress import Progress
from cdc.recovery.publisher import RowPublisher, suggesting_park
from cdc.recovery.retries import with_restarts
from cdc.relay.ownership import require_original
from cdc.sources.pause import relays_paused
from cdc.sources.registry import source_of
from cdc.sources.slot.recovery.automatic_resnapshot import (
    outage_lines,
    report_lines,
    withheld_lines,
)
from cdc.sources.slot.recovery.resnapshot import Resnapshot, ResnapshotRequest
from cdc.sources.slot.recovery.resnapshot_plan import STORED
from cdc.wiring import sink_of
from slots.lsn import Lsn
from slots.text import counted

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from cdc.recovery.assessment import RecoveryAssessment
    from cdc.settings import Settings
    from cdc.sinks import Sink


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoverRequest:
    """The command-line options of ``cdc recover``.

    Attributes:
        bounds: the ``since`` or ``all`` option, which selects the rows to recover. If
            the mapping is empty, the recovery starts from the stored position.
        skips: whether to continue without publishing the missing events.
        accepts_losses: whether to also clear the alarms for lost events.
        accepts_older_timeline: whether to accept a server whose timeline is older than
            the timeline that the relay has read.
        slot_timeout_s: how long creating a slot may wait for open transactions.

    """

    bounds: Mapping[str, str]
    skips: bool = False
    accepts_losses: bool = False
    accepts_older_timeline: bool = False
    slot_timeout_s: float = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryPlan:
    """What a recovery would do.

    Attributes:
        missing: counts the rows that may be unpublished because of the current problem,
            such as a lost slot.
        unproven: counts the rows that may be unpublished for another reason, for
            example because they were written before ``cdc init``.
        reads_back: whether the relay can read the sink to find out which events are
            already there.

    """

    assessment: RecoveryAssessment
    steps: tuple[Step, ...]
    missing: Progress
    unproven: Progress
    reads_back: bool
    skips: bool

    @property
    def counts(self) -> Progress:
        """The counts of the rows that the recovery would read, or skip if ``skips``."""
        if Step.REPLAY in self.steps:
            return self.missing.plus(self.unproven)
        return self.missing


@dataclass(slots=True)
class RecoveryResult:
    """What a recovery has done.

    Attributes:
        counts: how many rows the recovery has read and published.
        queued: the number of events that polling will send once the relay resumes.
        done: the lines of the full report, which covers every step.
        notes: the lines of ``done`` that need the operator's attention.

    """

    counts: Progress = field(default_factory=Progress)
    queued: int = 0
    done: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def note(self, *lines: str) -> None:
        """Add lines to both the report and the notes."""
        self.done += lines
        self.notes += lines

    def facts(self) -> dict[str, object]:
        """Return the result as JSON members."""
        published = self.counts.published
        return {"published": published, "queued": self.queued, "done": self.done}


class Recover:
    """One run of ``cdc recover``. Relays may be running: they pause for its steps."""

    def __init__(self, settings: Settings, request: RecoverRequest) -> None:
        self._settings = settings
        self._source = source_of(settings)
        self._config = self._source.config = replace(
            self._source.config, accepts_older_timeline=request.accepts_older_timeline
        )
        self._request = request
        self._bounds = request.bounds or {STORED: ""}
        # A sink learns its broker's limits from failures, so a step keeps its sink.
        self._sinks: dict[Step, Sink] = {}
        self._has_begun = False
        self.result = RecoveryResult()
        if request.skips:
            self._bounds = {"since": datetime.now(UTC).isoformat()}

    async def plan(self) -> RecoveryPlan:
        """Diagnose the relay, and count the rows; this changes nothing.

        Raises the relay's own error if no recovery helps, as for a wrong setting.
        """
        request, config, sink = self._request, self._config, sink_of(self._settings)
        await require_original(sink_of(self._settings))
        found = await self._diagnose(request.bounds or {STORED: ""})
        missing, unproven, position = Progress(), Progress(), found.position
        if position is not None and found.missing is not None:
            missing = await count_missing(config, sink, position, found.missing)
        # Without coverage, every row is unproven, and was just counted.
        if position is not None and (position.coverage.covered or not found.reason):
            unproven, lost = await count_unproven(config, sink, position)
            diagnosis = replace(
                found.diagnosis, has_unproven=bool(unproven.rows or lost)
            )
            found = replace(found, diagnosis=diagnosis, reason=found.reason or lost)
        return RecoveryPlan(
            assessment=found,
            steps=self._steps(found),
            missing=missing,
            unproven=unproven,
            reads_back=(sink.record_reader or sink.published_ids) is not None,
            skips=request.skips,
        )

    async def _diagnose(self, bounds: Mapping[str, str]) -> RecoveryAssessment:
        positions, skips = sink_of(self._settings).positions, self._request.skips
        try:
            found = await self._source.diagnose(positions, bounds, skips=skips)
        except OperatorNeeded:
            if not skips or bounds is self._bounds:
                raise
            return await self._diagnose(
                self._bounds
            )  # skipping needs no starting point
        return self._with_rejected_event(found)

    def _with_rejected_event(self, found: RecoveryAssessment) -> RecoveryAssessment:
        """Adjust the diagnosis if the relay stopped at an event that it cannot send.

        If the relay reads a slot and ``--skip-missing`` was given, the returned
        diagnosis says to skip the event's transaction. If the relay polls or the option
        was not given, this raises OperatorNeeded.

        ``found`` is returned unchanged if the relay has not stopped at such an event,
        or if ``found`` already reports another problem.
        """
        stored = found.stored
        if found.reason or stored is None or (failed := stored.recovery.failed) is None:
            return found
        stop = stored.last_stop
        if (
            stop is None
            or stop.term != stored.term
            or stored.end_lsn > failed.commit_lsn
        ):
            return found
        if not self._request.skips or stored.polling.poll is not None:
            raise OperatorNeeded(
                f"the relay has stopped: {stop.reason}", hint=stop.remedy
            )
        return replace(
            found,
            diagnosis=replace(
                found.diagnosis, cause=MismatchCause.MOVED, has_slot=True
            ),
            reason=stop.reason,
            accept_at=Lsn(failed.commit_lsn + 1),
        )

    def _steps(self, found: RecoveryAssessment) -> tuple[Step, ...]:
        steps = steps_for(found.diagnosis, skips=self._request.skips)
        has_losses = found.stored is not None and found.stored.losses.listed
        if self._request.accepts_losses and (steps or has_losses):
            return (*steps, Step.ACCEPT_LOSSES)
        return steps

    async def run(
        self, plan: RecoveryPlan, on_progress: Callable[[Progress], None]
    ) -> None:
        """Run a plan's steps, and record what they did in ``result``."""
        retry, attempt = self._config.retry, partial(self._attempt, plan)
        if plan.skips:  # a second attempt might skip more than the plan has shown
            await attempt(on_progress)
        else:
            await with_restarts(
                attempt, on_progress, retry, startup_s=retry.startup_timeout_s
            )

    async def _attempt(
        self, plan: RecoveryPlan, on_progress: Callable[[Progress], None]
    ) -> None:
        async with relays_paused(self._config):
            found = await self._diagnose(self._bounds)
            if not (steps := self._steps_left(plan, found)):
                self.result.note("the relay has recovered in the meantime")
            self._has_begun = True
            for step in steps:
                await self._take(step, found, on_progress)
            if plan.assessment.diagnosis.polls:
                positions = sink_of(self._settings).positions
                after = await self._source.diagnose(positions, self._bounds, skips=True)
                self.result.queued = after.queued

    def _steps_left(
        self, plan: RecoveryPlan, found: RecoveryAssessment
    ) -> tuple[Step, ...]:
        """Return the recovery steps that the fresh diagnosis ``found`` still calls for.

        Raises OperatorNeeded if the situation has changed so that ``plan`` no longer
        applies.
        """
        planned = plan.assessment.diagnosis
        now = replace(found.diagnosis, has_unproven=Step.REPLAY in plan.steps)
        steps = self._steps(replace(found, diagnosis=now))
        if not self._has_begun:
            if planned.cause is not None and now.cause is None:
                return ()
            fits = steps == plan.steps
        else:
            # The last attempt may have been cut off by a failover.
            fits = (
                now.cause in (None, MismatchCause.UNFINISHED, planned.cause)
                and (now.is_same_history or not planned.is_same_history)
                and set(steps) <= set(plan.steps)
            )
        if not fits:
            raise OperatorNeeded(
                "the situation has changed since this plan was made",
                hint="for a new plan: cdc recover",
            )
        return steps

    async def _take(
        self,
        step: Step,
        found: RecoveryAssessment,
        on_progress: Callable[[Progress], None],
    ) -> None:
        if step not in self._sinks:
            self._sinks[step] = sink_of(self._settings)
        source, config, sink = self._source, self._config, self._sinks[step]
        result = self.result
        match step:
            case Step.RESNAPSHOT:
                request = ResnapshotRequest(
                    bounds=self._bounds,
                    may_drop=True,
                    slot_timeout_s=self._request.slot_timeout_s,
                )
                report = await Resnapshot(config, sink, request, on_progress).run()
                result.counts = result.counts.plus(report.progress)
                result.done += report_lines(report)
                result.notes += withheld_lines(report.progress) + outage_lines(report)
            case Step.REPLAY:
                run = RowPublisher(config=config, sink=sink, on_progress=on_progress)
                with suggesting_park("cdc recover --yes"):
                    done = await source.replay_unproven(run)
                result.counts = result.counts.plus(done)
                result.done.append(f"{counted(done.published, 'row')} published")
                result.note(*withheld_lines(done))
            case Step.ACCEPT_LOSSES:
                result.note(*await source.accept_losses(sink.positions))
            case Step.ADOPT | Step.ACCEPT_GAP:
                lsn = found.accept_at if step is Step.ACCEPT_GAP else None
                lines = await source.adopt(sink.positions, lsn)
                # What that command says of skipped rows holds only if no replay
                # follows.
                if self._request.skips:
                    result.note(*lines)
                else:
                    result.done.append(f"done: {step.effect}")
