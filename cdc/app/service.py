"""Runs the relay as a service: signals, HTTP endpoint, background tasks, exit code."""

from __future__ import annotations

import asyncio
import signal
import time
from contextlib import AsyncExitStack
from dataclasses import asdict, replace
from functools import partial
from importlib.metadata import version
from typing import TYPE_CHECKING, Final

import structlog

from cdc.app.alerting.delivery import Sample
from cdc.app.alerting.relay import Alerting, Observation
from cdc.app.handing_over import hand_over_if_cut_off
from cdc.app.logs import is_console, masked
from cdc.app.mismatch_report import screen, stop_lines
from cdc.app.primary_watch import PrimaryWatch
from cdc.app.progress import Progress, RecentProgress
from cdc.app.status_page import relay_page
from cdc.audit.heartbeat import send_heartbeats
from cdc.delayed.mover import Mover
from cdc.delayed.watch import DelayedWatch
from cdc.errors import ExitCode, OperatorNeeded
from cdc.metrics import RelayMetrics
from cdc.outbox import IS_COMPILED
from cdc.parking.outcomes import Outcomes
from cdc.position import SourceMismatch
from cdc.position.losses import lost_topics
from cdc.relay.health import Activity, Evidence, Problem, assess, readiness
from cdc.relay.last_stop import record_late_stop, stop_of
from cdc.relay.monitoring import Monitoring, SourceWatch
from cdc.relay.reconnect_backoff import RetryPolicy
from cdc.relay.supervisor import Supervisor
from cdc.relay_states import OPERATOR, State
from cdc.retention import Pruning
from cdc.runtime_state import RuntimeState
from cdc.settings.redacted import secrets_of
from cdc.sources.registry import source_of
from cdc.wiring import retention_of, sink_of
from slots.endpoint import Endpoint
from slots.errors import ServerRefused, ServerUnavailable
from slots.notify import AlarmLog
from slots.postgres import address
from slots.program import echo
from slots.text import printable

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from cdc.fallbacks import Fallback
    from cdc.relay.context import SessionContext
    from cdc.relay.health import Health, Readiness
    from cdc.relay.session import Session
    from cdc.settings import Settings
    from cdc.sinks import Sink
    from slots.page import Page

_PROGRESS_S: Final = 10.0
"""How often progress is logged on a terminal."""

_SILENT_S: Final = 2.0
"""A terminal shows a warning once the sink has been unresponsive this long."""

_START_S: Final = 0.2
"""How often the source's monitor checks whether startup has finished."""

_RECOVERY_S: Final = 300.0
"""An automatic recovery has this long to replace the slot before that is critical."""

_NS_PER_MS: Final = 1_000_000

_log = structlog.get_logger("cdc.app")


async def run_relay(settings: Settings) -> ExitCode:
    """Run until a signal, or until the supervisor gives up; return the exit code."""
    service: Service | None = None

    def observe() -> Observation:
        unstarted = Observation(Sample(state=State.STARTING))
        return service.observation() if service else unstarted

    async with Alerting(settings, observe) as alerting:
        try:
            service = Service(settings, sink_of(settings), RuntimeState())
            _on_signals(service.stop)
            code = await service.run()
        except Exception as exc:
            await _send_last_alarm(alerting, exc)
            raise
        if code is ExitCode.OPERATOR:
            echo(*_report(service, settings), err=True)
        if service.supervisor.failure and not service.was_asked_to_stop:
            await _send_last_alarm(alerting, service.supervisor.failure)
    return code


def _report(service: Service, settings: Settings) -> list[str]:
    """Return why the relay has stopped as text, unless a console log has said it."""
    lines, failure = service.screen(), service.supervisor.failure
    if lines or is_console(settings) or not isinstance(failure, OperatorNeeded):
        return lines
    return [masked(line, secrets_of(settings)) for line in stop_lines(failure)]


def _on_signals(stop: Callable[[str], object]) -> None:
    loop = asyncio.get_running_loop()
    # The handlers stay until the loop closes, so a late signal cannot change the exit
    # code.
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop, number.name)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as it is under nohup
        loop.add_signal_handler(signal.SIGHUP, stop, "SIGHUP")


async def _send_last_alarm(alerting: Alerting, failure: Exception) -> None:
    """Report the error that ends the process. A signal cuts the retries short."""
    await alerting.report_stop(failure)
    async with asyncio.TaskGroup() as group:
        _on_signals(group.create_task(alerting.flush(), name="last alarm").cancel)


class Service:
    """Runs the relay's retry loop, with its HTTP endpoint and background tasks.

    Some errors can only be fixed by an operator. By default, such an error ends the
    service. If the HTTP endpoint is configured, the service stays up and waits instead.

    Args:
        waits_for_operator: stay up and wait even without an HTTP endpoint.

    """

    def __init__(
        self,
        settings: Settings,
        sink: Sink,
        runtime: RuntimeState,
        *,
        waits_for_operator: bool = False,
    ) -> None:
        self._settings = settings
        self._sink = sink
        self._runtime = runtime
        self._source = source_of(settings)
        self._config = self._source.config
        self._context: SessionContext = self._source.context(sink, runtime)
        self._session: Session | None = None
        self._source_watch: SourceWatch | None = None
        self._is_console = is_console(settings)
        self._recent = RecentProgress(runtime)
        self._primaries = PrimaryWatch(self._config.target, settings.alarms.interval_s)
        keep_s = settings.retention.keep_s
        self._pruning = None if keep_s is None else self._new_pruning(keep_s)
        self._delayed = DelayedWatch(self._config, runtime, settings.alarms.interval_s)
        self.supervisor = Supervisor(
            self._new_session,
            RetryPolicy(
                startup_timeout_s=settings.startup_timeout_s,
                slot_wait_s=settings.slot.wait_s,
                backoff_initial_s=settings.backoff.initial_s,
                backoff_max_s=settings.backoff.max_s,
                waits_for_operator=waits_for_operator
                or settings.http.listen is not None,
            ),
            runtime,
            recovery=partial(self._source.automatic_recovery, self._context),
        )
        self.metrics = RelayMetrics(
            runtime,
            is_healthy=lambda: not self.health().problems,
            retention_stalled_s=self._pruning.stalled_s if self._pruning else lambda: 0,
            fallbacks=self._fallbacks,
        )

    @property
    def was_asked_to_stop(self) -> bool:
        return bool(self._context.stop_signals)

    def stop(self, signal_name: str = "") -> None:
        """Handle a signal: stop gracefully the first time, immediately the second."""
        streams = self.supervisor.state is State.STREAMING
        self._context.stop_signals.append(signal_name)
        self.supervisor.stop()
        if not self._is_console:
            return
        if streams:
            window = self._runtime.window
            events = window.events if window else 0
            _log.info("stopping", events=events, grace_s=self._settings.grace_s)
        else:
            _log.info("stopping_at_once")

    async def run(self) -> ExitCode:
        """Run the relay, and serve the HTTP endpoint if one is configured."""
        progress = Progress(self._runtime)
        async with AsyncExitStack() as stack:
            watch = self._source_watch = self._watch()
            if self._settings.http.listen is not None:
                endpoint = await stack.enter_async_context(
                    Endpoint(
                        self._settings.http.listen,
                        registry=self.metrics.registry,
                        ready=self.ready,
                        status=self.status,
                        page=lambda: self.page(watch),
                    )
                )
                host, port = endpoint.address
                _log.info("listening", host=host, port=port)
            self._log_start()
            async with asyncio.TaskGroup() as group:
                background = [
                    group.create_task(self._keep_watching(watch), name="slot watch"),
                    group.create_task(self._delayed.run(), name="delayed watch"),
                    group.create_task(self._primaries.run(), name="primary watch"),
                    group.create_task(self._hand_over_if_cut_off(), name="handover"),
                ]
                secrets = secrets_of(self._settings)
                heartbeats = send_heartbeats(self._config, self._heartbeat, secrets)
                background.append(group.create_task(heartbeats, name="heartbeat"))
                if self._settings.http.listen is not None:
                    sampling = self._recent.run()
                    background.append(group.create_task(sampling, name="sampling"))
                if self._config.source.moves_delayed:
                    moving = Mover(self._config, self._runtime).run()
                    background.append(group.create_task(moving, name="delayed mover"))
                if self._pruning is not None:
                    pruning = self._pruning.run()
                    background.append(group.create_task(pruning, name="pruning"))
                if self._is_console:
                    progress_logger = self._log_progress(progress)
                    background.append(
                        group.create_task(progress_logger, name="progress")
                    )
                code = await self.supervisor.run()
                for task in background:
                    task.cancel()
            await self._record_late_stop()
            if self._is_console and self._runtime.has_streamed:
                _log.info("ended", **progress.total())
            return code

    async def _hand_over_if_cut_off(self) -> None:
        def end_session(reason: Exception) -> None:
            if self._session is not None:
                self._session.end(reason)

        page_after_s = self._settings.alarms.page_after_s
        await hand_over_if_cut_off(
            self._config, self._sink, self._runtime, end_session, page_after_s
        )

    async def _record_late_stop(self) -> None:
        """Store why the relay stopped, unless its last session already stored that.

        Skipped if a second signal has forced an immediate exit.
        """
        term = self._context.terms.open
        if term is None or len(self._context.stop_signals) > 1:
            return
        supervisor = self.supervisor
        # Only an error has a runbook section.
        stop = stop_of(
            supervisor.failure,
            term,
            "".join(self._context.stop_signals),
            during=supervisor.reason if supervisor.runbook else "",
        )
        await record_late_stop(
            self._sink.positions, self._config.name, stop, self._sink.lost_topics
        )

    async def _log_progress(self, progress: Progress) -> NoReturn:
        """Periodically log progress, or a stalled sink; stay quiet while idle."""
        while True:
            await asyncio.sleep(_PROGRESS_S)
            facts, waits_s = progress.step(), self._runtime.longest_in_flight_s()
            if facts is not None:
                _log.info("progress", **facts)
            elif waits_s >= _SILENT_S and (window := self._runtime.window):
                _log.warning("no_answer", waits_s=waits_s, events=window.events)

    def _new_pruning(self, keep_s: float) -> Pruning:
        return Pruning(
            self._config.target,
            self._config.source.tables,
            retention_of(self._settings, keep_s),
            interval_s=self._settings.retention.interval_s,
            outcomes=self._outcomes,
        )

    def _outcomes(self) -> Outcomes:
        # Pruning pauses with the stream, so that an outage does not look like a stall.
        session = self._session if self.supervisor.state is State.STREAMING else None
        return Outcomes(
            session.trusted_position if session else None, self._context.parking.log
        )

    def _log_start(self) -> None:
        settings = self._settings
        _log.info(
            "starting",
            version=version("walferry"),
            source=address(self._config.target),
            plugin=self._config.source.plugin,
            tables=settings.outbox.tables,
            sink=settings.sink,
            compiled=IS_COMPILED,
        )

    async def _keep_watching(self, watch: SourceWatch) -> NoReturn:
        """Monitor the replication slot or the polling backlog, until cancelled.

        Exceptions are only logged, because a bug here must not stop the relay.
        """
        try:
            while True:
                pause_s = interval_s = self._settings.alarms.interval_s
                try:
                    if not await self._poll_source(watch):
                        pause_s = min(_START_S, interval_s)
                except Exception as exc:  # noqa: BLE001 - shown, and tried again
                    _log.error("slot_watch_failed", exc_info=exc)
                await asyncio.sleep(pause_s)
        finally:
            await watch.close()

    async def _poll_source(self, watch: SourceWatch) -> bool:
        """Check the slot or the polling backlog once, unless this relay is a standby.

        Returns False, without checking, if the relay is still starting.
        """
        match self.supervisor.state:
            case State.STARTING:
                # This process may yet become a standby, and only the leader sends
                # alarms.
                return False
            case State.STANDBY:
                await watch.stand_down()
            case _:
                await watch.poll()
        return True

    def _source_must_exist(self) -> bool:
        """Return whether to raise an alarm if the slot or the polling state is missing.

        No alarm is due during startup. A relay that begins by publishing the existing
        rows is allowed longer: until it streams, or stops for an operator.
        """
        if self._config.first_snapshot:
            return self._runtime.has_streamed or self.supervisor.state in OPERATOR
        return self.supervisor.has_begun

    def _is_recovering(self) -> bool:
        """Return whether the relay is expected to replace a lost slot by itself.

        The result is False once the relay waits for an operator, or has been halted for
        more than ``_RECOVERY_S`` seconds.
        """
        state, halt = self.supervisor.state, self._runtime.halt
        if state in OPERATOR or (
            halt and time.monotonic() - halt.since_s > _RECOVERY_S
        ):
            return False
        return state is State.RESNAPSHOT or self._settings.on_slot_loss == "resnapshot"

    def _watch(self) -> SourceWatch:
        """Create the monitor that watches the replication slot or the polling backlog.

        The monitor reports to the log and the metrics.
        """
        monitoring = Monitoring(
            self._runtime,
            self.metrics.registry,
            self._settings.alarms.limits(),
            [AlarmLog()],
            lambda: self.health().own_alarms,
            self._source_must_exist,
            self._is_recovering,
        )
        return self._source.watch(monitoring)

    def _readiness(self) -> Readiness:
        supervisor, session = self.supervisor, self._session
        runtime = self._runtime
        is_idle = runtime.window is not None and runtime.window.oldest is None
        activity = Activity(
            state=supervisor.state,
            reason=supervisor.reason,
            # The latest error may be unrelated to what the operator must decide.
            remedy=supervisor.remedy or getattr(supervisor.failure, "hint", ""),
            troubles=self._sink.troubles,
            is_stalled=self._sink.is_stalled,
            unacknowledged_s=runtime.silence_s(),
            unsent_s=runtime.oldest_event_age_s() if is_idle else 0.0,
            window_full_s=runtime.window_full_s(),
            standby_wait=session.standby_wait if session else None,
        )
        return readiness(activity)

    def health(self) -> Health:
        """Assess the relay from what this process knows, without a query."""
        state, runtime, watch = self.supervisor.state, self._runtime, self._source_watch
        if state is State.STANDBY:
            # Whatever this process remembers from its time as the leader is out of
            # date.
            return assess(Evidence(state=state))
        topics = lost_topics(runtime.losses, self._sink.lost_topics)
        evidence = Evidence(
            state=state,
            obstacles=self._readiness().obstacles("the relay"),
            split_brains=self._primaries.split_brains,
            is_blocked=state is State.RESNAPSHOT and bool(self._sink.troubles),
            postgres_fails=isinstance(
                self.supervisor.failure, ServerUnavailable | ServerRefused
            ),
            losses=replace(runtime.losses, lost_topics=topics),
            parked=runtime.parked_events,
            alarms=watch.findings() if watch else (),
            delayed=self._delayed.alarm,
            retention=self._pruning.alarm() if self._pruning else None,
        )
        return assess(evidence)

    def observation(self) -> Observation:
        """Return what decides the notifications and the heartbeat."""
        found, runtime, watch = self._readiness(), self._runtime, self._source_watch
        sample = Sample(
            state=self.supervisor.state,
            sessions=runtime.totals.sessions,
            acknowledged_events=runtime.totals.events,
            oldest_event_s=runtime.oldest_event_age_s(),
            obstacle=Problem(found.cause, found.remedy) if found.cause else None,
            runbook=self.supervisor.runbook,
        )
        view = watch.latest if watch else None
        return Observation(sample, view, self.health().own_alarms)

    def ready(self) -> tuple[bool, str]:
        """Return the answer to /readyz, and its reason."""
        found = self._readiness()
        return found.is_ready, printable(found.reason)

    def status(self) -> dict[str, object]:
        """Return the answer to /status."""
        found, problems = self._readiness(), self.health().problems
        session, outage = self._session, self._runtime.losses.outage
        return {
            "name": self._config.name,
            "source": self._settings.source,
            "slot": self._settings.slot.name,
            "plugin": self._config.source.plugin,
            "sink": self._settings.sink,
            "delivery": "exactly_once" if self._appends_once() else "at_least_once",
            "durability": self._sink.durability,
            "fallbacks": self._fallbacks(),
            "state": self.supervisor.state.value,
            "ready": found.is_ready,
            "reason": found.reason,
            "remedy": found.remedy,
            "runbook": self.supervisor.runbook,
            "healthy": not problems,
            "problems": [asdict(problem) for problem in problems],
            "troubles": list(self._sink.troubles),
            "confirmed_lsn": str(self._runtime.confirmed_lsn),
            "screen": self.screen(),
            "outage": "" if outage is None else outage.text,
            "parked_events": self._runtime.parked_events,
            "delayed_events": self._runtime.delayed_events,
            "delayed_overdue_s": self._runtime.delayed_overdue_s,
            "oldest_unacked_s": self._runtime.oldest_event_age_s(),
            "window_full_s": self._runtime.window_full_s(),
            # For example, that the server is waiting for a standby.
            "server_notice": session.server_notice if session else "",
        }

    def _heartbeat(self) -> dict[str, object]:
        """Return the status that this process reports to ``cdc status``.

        That command cannot detect that the deletion of old outbox rows has stalled. If
        the relay is otherwise streaming normally, the ``reason`` and ``remedy`` fields
        therefore describe the stall.
        """
        status, stall = self.status(), self._pruning and self._pruning.alarm()
        if stall and status["reason"] == State.STREAMING:
            status |= {"reason": stall.text, "remedy": stall.remedy}
        return status

    def page(self, watch: SourceWatch) -> Page:
        """Build the status page, with the slot or backlog as ``watch`` last saw it."""
        failure, sink = self.supervisor.failure, self._sink
        return relay_page(
            self.status(),
            self.health(),
            mismatch=failure if isinstance(failure, SourceMismatch) else None,
            samples=self._recent.samples(),
            taken=sink.taken,
            view=watch.latest,
            source=watch.sections(),
            parked=self._context.parking.reasons(),
            now_s=time.time(),
        )

    def _fallbacks(self) -> list[Fallback]:
        return sorted({*self._runtime.fallbacks, *self._sink.active_fallbacks})

    def _appends_once(self) -> bool:
        return self._sink.appends_once

    def screen(self) -> list[str]:
        """Return lines that explain a SourceMismatch error to the operator.

        The error means that the database no longer matches the relay's stored position.
        The list is empty unless the relay has stopped with this error.
        """
        failure = self.supervisor.failure
        if not isinstance(failure, SourceMismatch):
            return []
        return screen(failure, now_ms=time.time_ns() // _NS_PER_MS)

    def _new_session(self, on_state: Callable[[State, str], None]) -> Session:
        self._session = self._source.session(self._context, on_state)
        return self._session
