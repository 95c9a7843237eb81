"""Sends a relay's alarms and heartbeats, from before its start until after its end."""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, NamedTuple

import structlog

from cdc.app.alerting.delivery import (
    INVESTIGATE,
    DeliveryWatch,
    Incident,
    beside_a_leader,
)
from cdc.app.alerting.peers import other_delivers
from cdc.relay.health import SLOT_GONE
from cdc.relay.last_stop import stop_of
from cdc.relay_states import State
from cdc.settings.redacted import secrets_of
from cdc.wiring import relay_name, relay_of, target_of
from slots.alarm_tracker import Alarm
from slots.notify.grading import Grading
from slots.notify.heartbeat import Heartbeat
from slots.notify.notice import Key, Notice
from slots.notify.notifier import LAST_ALARM_GRACE_S, Notifier, origin_of
from slots.postgres import address
from slots.redaction import redacted
from slots.state import Finding, History, Kind, Level
from slots.view import View

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import NoReturn, Self

    from cdc.app.alerting.delivery import Sample
    from cdc.settings import Settings

_SAMPLE_S: Final = 1.0

_CONSEQUENCES: Final = frozenset(
    {
        *(Kind.BACKLOG, Kind.DELAYED_EVENTS, Kind.INACTIVE, Kind.LAG),
        *(Kind.MISSING, Kind.NO_PROGRESS, Kind.READING_FAILED),
    }
)
"""Alarms that follow when delivery stops, and would report that incident again."""

_LOSSES: Final = (Kind.OUTAGE, Kind.ROWS_DELETED, Kind.TOPIC_LOST)
_OF_RELAY: Final = (
    *(Kind.CONSUMER, *_LOSSES, Kind.BACKLOG, Kind.DELAYED_EVENTS, Kind.SPLIT_BRAIN),
    *(Kind.PARKED, Kind.READING_FAILED),
)

_log = structlog.get_logger("cdc.app")


class Observation(NamedTuple):
    """What a relay knows about itself.

    Attributes:
        view: the latest poll of its slot or backlog.
        findings: its own alarms, which may be newer than that poll.

    """

    sample: Sample
    view: View | None = None
    findings: Sequence[Finding] = ()


class Alerting:
    """Observes a relay during an ``async with`` block; raises BadWebhook when created.

    It outlasts the restarts of an embedded relay, which therefore repeat no alarm.
    """

    def __init__(self, settings: Settings, observe: Callable[[], Observation]) -> None:
        self._settings, self._observe, alarms = settings, observe, settings.alarms
        self._server, self._slot = address(target_of(settings)), settings.slot.name
        self._secrets = secrets_of(settings)
        self._notifier = Notifier(
            alarms.notify,
            origin_of(f"relay {relay_name(settings)}", self._server),
            sweep_after_s=alarms.page_after_s,
            skips_repeats=True,
        )
        self._heartbeat: Heartbeat | None = None
        if alarms.heartbeat is not None:
            self._heartbeat = Heartbeat(alarms.heartbeat, alarms.heartbeat_interval_s)
        self._delivery = DeliveryWatch(alarms.page_after_s, time.monotonic())
        self._grading = Grading(self._server, alarms.page_after_s)
        self._shown: dict[Key, Notice] = {}
        self._quiet_until = -math.inf
        self._other_delivers: bool | None = None
        self._stack = AsyncExitStack()
        self._tasks: list[asyncio.Task[NoReturn]] = []

    async def __aenter__(self) -> Self:
        await self._stack.enter_async_context(self._notifier)
        if self._heartbeat is not None:
            await self._stack.enter_async_context(self._heartbeat)
        if self._heartbeat or self._settings.alarms.notify:
            self._tasks = [
                asyncio.create_task(self._keep_sampling(), name="alerting"),
                asyncio.create_task(self._keep_asking_peers(), name="peers"),
            ]
        return self

    async def __aexit__(self, *_exc: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._stack.aclose()

    async def report_stop(self, failure: Exception) -> None:
        """Raise the alarm for an error that has ended the relay."""
        if self._settings.alarms.notify is None:
            return
        stop, seen = stop_of(failure, term=0), self._observe()
        detail = f"the relay has stopped: {stop.cause}"
        remedy = stop.remedy or INVESTIGATE
        incident = Incident(Level.CRITICAL, detail, remedy, stop.runbook)
        # A leader's successor streams too, until it reaches the same obstacle.
        if not seen.sample.sessions and await self._ask_peers():
            incident = beside_a_leader(incident)
        self._delivery.report(incident)
        self._show(seen)

    async def flush(self) -> None:
        """Give the last alarm of a process the time to outlast a short outage."""
        for task in self._tasks:
            task.cancel()
        await self._notifier.flush(LAST_ALARM_GRACE_S)

    async def _keep_sampling(self) -> NoReturn:
        delivery = self._delivery
        while True:
            try:
                seen = self._observe()
                delivery.observe(
                    seen.sample, time.monotonic(), other_delivers=self._other_delivers
                )
                self._show(seen)
                if self._heartbeat and delivery.is_delivering:
                    self._heartbeat.beat()
            except Exception as exc:  # noqa: BLE001 - shown, and tried again
                _log.error("slot_watch_failed", exc_info=exc)
            await asyncio.sleep(min(_SAMPLE_S, self._settings.alarms.interval_s))

    async def _keep_asking_peers(self) -> NoReturn:
        answer = None
        while True:
            earlier = answer
            answer = await self._ask_peers() if self._delivery.is_in_doubt else None
            # Believe it the second time, because a failing leader streams briefly too.
            self._other_delivers = answer and bool(earlier)
            await asyncio.sleep(max(_SAMPLE_S, self._delivery.steady_s))

    async def _ask_peers(self) -> bool | None:
        try:
            return await other_delivers(relay_of(self._settings), self._delivery.late_s)
        except Exception:  # noqa: BLE001 - nothing may keep the alarm from being sent
            return None

    def _show(self, seen: Observation) -> None:
        state, key = seen.sample.state, Key(self._slot, Kind.CONSUMER)
        view, judged = self._view(seen), []
        notices = self._without_repeats(self._grading.notices(view, time.monotonic()))
        if state is State.STANDBY:
            self._notifier.hand_over(keeping=key)
        elif seen.view is None:  # restarted, and not polled yet
            notices = self._shown | notices
        elif self._delivery.is_delivering:
            own = [Key(self._slot, kind) for kind in _OF_RELAY]
            judged = self._grading.judged(view, [self._slot], own)
        notices.pop(key, None)
        if incident := self._delivery.incident:
            level, detail, remedy, runbook = incident
            alarm = self._alarm(Finding(Kind.CONSUMER, level, detail, remedy), view)
            notices[key] = replace(Notice.of(alarm, self._server), runbook=runbook)
        self._shown = notices
        self._notifier.show([self._masked(one) for one in notices.values()], judged)

    def _view(self, seen: Observation) -> View:
        """Return the latest poll, with any loss that the relay has found since."""
        view = seen.view
        if view is None or seen.sample.state is State.STANDBY:
            view = View(history=History(), alarms=())
        losses = {
            found.kind: self._alarm(found, view)
            for found in seen.findings
            if found.kind in _LOSSES and found.level is Level.CRITICAL
        }
        # The relay reports a lost slot itself, unless it cannot get that far.
        is_held_up = self._delivery.incident and seen.sample.state is State.RETRYING
        others = (
            alarm
            for alarm in view.alarms
            if alarm.kind not in {Kind.CONSUMER, *losses}
            if alarm.kind not in SLOT_GONE
            or alarm.level is Level.WARNING
            or (is_held_up and alarm.kind is Kind.LOST)
            or (alarm.slot_name, alarm.kind) in self._shown
        )
        return replace(view, alarms=(*losses.values(), *others))

    def _without_repeats(self, found: list[Notice]) -> dict[Key, Notice]:
        """Keep alarms from being raised or escalated if they repeat the incident."""
        now_s, notices = time.monotonic(), {}
        if self._delivery.incident:
            # They outlast the incident, at least until the next poll.
            self._quiet_until = now_s + self._settings.alarms.page_after_s
        for notice in found:
            if now_s >= self._quiet_until or notice.kind not in _CONSEQUENCES:
                notices[notice.key] = notice
            elif shown := self._shown.get(notice.key):
                level = min(notice.level, shown.level)
                notices[notice.key] = replace(notice, level=level)
        return notices

    def _alarm(self, finding: Finding, view: View) -> Alarm:
        slot = view.reading.slot(self._slot) if view.reading else None
        shown = self._shown.get(Key(self._slot, finding.kind))
        return Alarm(
            kind=finding.kind,
            level=finding.level,
            slot_name=self._slot,
            slot_type=slot.slot_type if slot else "",
            database=(slot.database if slot else None) or "",
            text=finding.text,
            remedy=finding.remedy,
            since=shown.since if shown else datetime.now(UTC),
        )

    def _masked(self, notice: Notice) -> Notice:
        return replace(
            notice,
            detail=redacted(notice.detail, self._secrets),
            remedy=redacted(notice.remedy, self._secrets),
        )
