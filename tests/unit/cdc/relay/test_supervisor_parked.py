"""Errors that need an operator: pausing, rechecking and automatic recovery."""

import asyncio
lazy from collections.abc import Callable, Iterator, MutableMapping
lazy from typing import Any

import pytest
from structlog.testing import capture_logs

from cdc.errors import (
    CdcError,
    ExitCode,
    OperatorNeeded,
    RequirementMissing,
    SinkUnavailable,
    StreamLost,
)
from cdc.position import MismatchCause, SlotGone, SourceMismatch
from cdc.relay.reconnect_backoff import RetryPolicy
from cdc.relay.supervisor import Supervisor
from cdc.runtime.metrics import RelayMetrics
from cdc.runtime.relay_states import OPERATOR, State
from cdc.runtime.runtime_state import RuntimeState
from tests.unit.cdc.relay.parts import stored_position
from tests.unit.cdc.relay.test_supervisor import Attempt, Script
from tests.waiting import eventually
from walferry_base.errors import (
    AuthenticationRefused,
    ServerUnavailable,
    SlotBusy,
    SlotLost,
)

type Entry = tuple[bool, Exception | None]

pytestmark = pytest.mark.usefixtures("virtual_time")

PARKS = RetryPolicy(
    backoff_initial_s=0.001,
    backoff_max_s=0.002,
    startup_timeout_s=5.0,
    waits_for_operator=True,
)
STREAMS: Entry = (True, None)


@pytest.fixture(autouse=True)
def looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cdc.relay.supervisor.RECHECK_INTERVAL_S", 0.005)


@pytest.fixture
def told() -> Iterator[list[MutableMapping[str, Any]]]:
    with capture_logs() as lines:
        yield lines


def named(
    told: list[MutableMapping[str, Any]], event: str
) -> list[MutableMapping[str, Any]]:
    return [line for line in told if line["event"] == event]


def states(told: list[MutableMapping[str, Any]]) -> list[str]:
    return [line["state"] for line in named(told, "state")]


def moved(message: str = "slot walferry stands at 0/9") -> SourceMismatch:
    return SourceMismatch(
        message, cause=MismatchCause.MOVED, position=stored_position(5)
    )


def gone() -> SlotGone:
    return SlotGone(
        "slot is lost", cause=MismatchCause.DROPPED, position=stored_position(5)
    )


class Running:
    """A supervisor that runs until it is stopped."""

    def __init__(
        self,
        *entries: Entry,
        patience: RetryPolicy = PARKS,
        recovery: Callable[[Exception], Attempt | None] = lambda _exc: None,
    ) -> None:
        self.script = Script(*entries)
        self.runtime = RuntimeState()
        self.subject = Supervisor(
            self.script.attempt, patience, self.runtime, recovery=recovery
        )
        self.task = asyncio.create_task(self.subject.run())

    async def comes_to(self, state: State) -> None:
        await eventually(lambda: self.subject.state is state, what=f"it is {state}")

    async def looks(self, count: int) -> None:
        await eventually(lambda: self.script.count >= count, what=f"{count} attempts")

    async def stopped(self) -> ExitCode:
        with pytest.MonkeyPatch.context() as patch:
            if self.subject.state in OPERATOR:
                patch.setattr("cdc.relay.supervisor.RECHECK_INTERVAL_S", 3600.0)
                await self.rests()
            self.subject.stop()
            async with asyncio.timeout(5):
                return await self.task

    async def rests(self) -> None:
        """Wait until the supervisor starts no further sessions."""
        known = -1

        def looks_no_more() -> bool:
            nonlocal known
            before, known = known, self.script.count
            return before == known

        await eventually(looks_no_more)


@pytest.mark.parametrize(
    ("end", "state"),
    [
        (gone(), State.SLOT_LOST),
        (SlotLost("lost"), State.SLOT_LOST),
        (moved(), State.POSITION_MISMATCH),
        (OperatorNeeded("unreadable"), State.PARKED),
    ],
)
async def test_paused_state_names_the_problem(end: Exception, state: State) -> None:
    running = Running((False, end))

    await running.comes_to(state)
    await running.looks(3)
    assert running.subject.state is state
    assert running.subject.reason == str(end)
    assert running.subject.failure is end
    value = RelayMetrics(running.runtime).registry.get_sample_value
    assert value("walferry_state", {"state": state.value}) == 1.0

    assert await running.stopped() is ExitCode.OPERATOR


async def test_relay_without_an_endpoint_exits_instead_of_pausing() -> None:
    running = Running((False, moved()), patience=RetryPolicy())

    assert await running.task is ExitCode.OPERATOR
    assert running.script.count == 1


async def test_paused_relay_resumes_once_the_problem_is_resolved(
    told: list[MutableMapping[str, Any]],
) -> None:
    running = Running(*[(False, moved())] * 3, STREAMS)

    await running.comes_to(State.STREAMING)

    assert running.subject.failure is None
    assert running.subject.reason == ""
    assert running.script.count == 4
    assert states(told) == ["position_mismatch", "streaming"]
    assert await running.stopped() is ExitCode.CLEAN


async def test_running_relay_pauses_and_resumes() -> None:
    running = Running((True, gone()), (False, gone()), STREAMS)

    await running.comes_to(State.STREAMING)
    await running.looks(3)
    await running.comes_to(State.STREAMING)

    assert await running.stopped() is ExitCode.CLEAN


async def test_each_distinct_mismatch_is_logged_once(
    told: list[MutableMapping[str, Any]],
) -> None:
    running = Running(*[(False, moved())] * 5, (False, gone()))

    await running.looks(10)
    await running.stopped()

    reasons = [line["reason"] for line in named(told, "giving_up")]
    assert reasons == ["slot walferry stands at 0/9", "slot is lost"]
    assert states(told) == ["position_mismatch", "slot_lost", "stopped"]


async def test_mismatch_is_logged_again_after_streaming(
    told: list[MutableMapping[str, Any]],
) -> None:
    running = Running((False, moved()), (True, moved()), (False, moved()))

    await running.looks(6)
    await running.stopped()

    assert len(named(told, "giving_up")) == 2


@pytest.mark.parametrize(
    "passing",
    [
        SlotBusy("relay runs already: pid 7"),
        ServerUnavailable(),
        SinkUnavailable(),
        StreamLost(),
        # Secrets are rotated while a relay is paused, too.
        AuthenticationRefused(),
    ],
)
async def test_transient_error_leaves_a_paused_relay_paused(
    passing: Exception, told: list[MutableMapping[str, Any]]
) -> None:
    """For example, an operator's command holds the lock, or the server restarts."""
    running = Running((False, moved()), *[(False, passing)] * 5, (False, moved()))

    await running.looks(12)

    assert running.subject.state is State.POSITION_MISMATCH
    assert running.subject.reason == str(moved())
    assert isinstance(running.subject.failure, SourceMismatch)
    assert await running.stopped() is ExitCode.OPERATOR
    assert [line["event"] for line in told] == ["giving_up", "state", "state"]


async def test_paused_relay_becomes_a_standby_once_another_relay_leads() -> None:
    """Holding the lock is not enough: the holder may be the operator's command."""
    sessions: list[Attempt] = []

    class Told(Attempt):
        async def run(self) -> None:
            self._on_state(State.WAITING, "led by pid 7")
            assert subject.state is State.POSITION_MISMATCH
            self._on_state(State.STANDBY, "led by pid 8")
            await self._stopped.wait()

    def attempt(on_state: Callable[[State, str], None]) -> Attempt:
        kind = Told if sessions else Attempt
        sessions.append(kind(False, moved(), on_state))  # noqa: FBT003 - no stream
        return sessions[-1]

    subject = Supervisor(attempt, PARKS, RuntimeState())
    run = asyncio.create_task(subject.run())

    await eventually(lambda: subject.state is State.STANDBY or run.done())

    assert subject.failure is None
    subject.stop()
    assert await run is ExitCode.CLEAN


async def test_paused_relay_exits_on_a_missing_requirement() -> None:
    running = Running((False, moved()), (False, RequirementMissing("no publication")))

    assert await running.task is ExitCode.REQUIREMENT
    assert running.subject.reason == "no publication"


class Recovery:
    """Recovers from a lost slot, with scripted outcomes."""

    def __init__(self, *ends: Exception | None, waits: bool = False) -> None:
        self.ends = list(ends)
        self.waits = waits
        self.answered: list[Exception] = []
        self.attempts: list[Recovering] = []

    def __call__(self, exc: Exception) -> Attempt | None:
        if not isinstance(exc, SlotGone) or not self.ends:
            return None
        self.answered.append(exc)
        self.attempts.append(Recovering(self.ends.pop(0), waits=self.waits))
        return self.attempts[-1]


class Recovering(Attempt):
    def __init__(self, end: Exception | None, *, waits: bool) -> None:
        super().__init__(False, end, lambda *_: None)  # noqa: FBT003 - does not stream
        self.has_run = False
        self.is_stopped = False
        if not waits:
            self._stopped.set()

    async def run(self) -> None:
        self.has_run = True
        try:
            await super().run()
        except asyncio.CancelledError:
            self.is_stopped = True
            raise


async def test_streaming_resumes_after_an_automatic_recovery(
    told: list[MutableMapping[str, Any]],
) -> None:
    recovery, lost = Recovery(None), gone()
    running = Running((True, lost), STREAMS, recovery=recovery)

    await running.looks(2)
    await running.comes_to(State.STREAMING)

    assert recovery.answered == [lost]
    assert recovery.attempts[0].has_run
    assert states(told) == ["streaming", "resnapshot", "starting", "streaming"]
    assert [line["reason"] for line in named(told, "recovering")] == ["slot is lost"]
    assert named(told, "giving_up") == []
    assert await running.stopped() is ExitCode.CLEAN


async def test_reason_for_an_automatic_recovery_is_shown_while_it_runs() -> None:
    running = Running((True, gone()), recovery=Recovery(None, waits=True))

    await running.comes_to(State.RESNAPSHOT)
    assert running.subject.reason == "slot is lost"

    assert await running.stopped() is ExitCode.CLEAN


async def test_second_slot_loss_needs_an_operator() -> None:
    recovery = Recovery(None)
    running = Running((True, gone()), (False, gone()), recovery=recovery)

    await running.comes_to(State.SLOT_LOST)

    assert len(recovery.answered) == 1
    assert await running.stopped() is ExitCode.OPERATOR


async def test_transient_recovery_failure_is_retried_with_backoff(
    told: list[MutableMapping[str, Any]],
) -> None:
    recovery = Recovery(ServerUnavailable("away"), None)
    running = Running((True, gone()), (False, gone()), STREAMS, recovery=recovery)

    await running.looks(3)
    await running.comes_to(State.STREAMING)

    assert len(recovery.answered) == 2
    assert states(told) == [
        "streaming",
        "resnapshot",
        "retrying",
        "starting",
        "resnapshot",
        "starting",
        "streaming",
    ]
    assert await running.stopped() is ExitCode.CLEAN


async def test_recovery_that_needs_an_operator_pauses() -> None:
    history = OperatorNeeded("on another history")
    running = Running((True, gone()), (False, history), recovery=Recovery(history))

    await running.comes_to(State.PARKED)

    assert running.subject.reason == "on another history"
    assert await running.stopped() is ExitCode.OPERATOR


async def test_recovery_waits_for_another_relay() -> None:
    recovery = Recovery(SlotBusy("relay runs already: pid 7"))
    running = Running((True, gone()), STREAMS, recovery=recovery)

    await running.looks(2)
    await running.comes_to(State.STREAMING)

    assert await running.stopped() is ExitCode.CLEAN


async def test_paused_relay_can_recover_automatically(
    told: list[MutableMapping[str, Any]],
) -> None:
    """A recheck may find a problem that the settings allow it to fix."""
    recovery = Recovery(None)
    running = Running((False, moved()), (False, gone()), STREAMS, recovery=recovery)

    await running.comes_to(State.STREAMING)

    assert len(recovery.answered) == 1
    assert states(told) == ["position_mismatch", "resnapshot", "starting", "streaming"]
    assert await running.stopped() is ExitCode.CLEAN


async def test_stop_during_a_recovery_is_not_blamed_on_an_earlier_pause() -> None:
    recovery = Recovery(None, waits=True)
    running = Running((False, moved()), (False, gone()), recovery=recovery)
    await running.comes_to(State.RESNAPSHOT)

    assert await running.stopped() is ExitCode.CLEAN
    assert running.subject.failure is None


async def test_stop_ends_a_recovery_cleanly() -> None:
    recovery = Recovery(None, waits=True)
    running = Running((True, gone()), recovery=recovery)
    await running.comes_to(State.RESNAPSHOT)
    await eventually(lambda: recovery.attempts[0].has_run)

    running.subject.stop()
    assert running.subject.state is State.DRAINING

    assert await running.task is ExitCode.CLEAN
    assert recovery.attempts[0].is_stopped
    assert running.script.count == 1


async def test_error_during_the_drain_sets_the_exit_code() -> None:
    class Unknown(Attempt):
        async def run(self) -> None:
            self._on_state(State.STREAMING, "")
            await self._stopped.wait()
            raise CdcError("no way")

    subject = Supervisor(
        lambda on_state: Unknown(True, None, on_state),  # noqa: FBT003 - streams
        PARKS,
        RuntimeState(),
    )
    run = asyncio.create_task(subject.run())
    await eventually(lambda: subject.state is State.STREAMING)

    subject.stop()

    assert await run is ExitCode.FAILED
