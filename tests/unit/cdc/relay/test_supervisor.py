"""What happens when a session ends."""

import asyncio
from contextlib import suppress
from dataclasses import replace
lazy from collections.abc import Callable

import pytest
from structlog.testing import capture_logs

from cdc.errors import (
    CdcError,
    ColumnMissing,
    DecodeError,
    DecodingFailed,
    ExitCode,
    FirstStart,
    MappingError,
    OperatorNeeded,
    RecordRefused,
    RequirementMissing,
    SinkDenied,
    SinkUnavailable,
    SinkUncertain,
    StreamLost,
    TableAltered,
    Undelivered,
)
from cdc.relay.reconnect_backoff import RetryPolicy
from cdc.relay.supervisor import Supervisor, log_fields_of
from cdc.runtime.metrics import RelayMetrics
from cdc.runtime.relay_states import State
from cdc.runtime.runtime_state import RuntimeState
from tests.waiting import eventually
from walferry_base.errors import (
    AuthenticationRefused,
    BadConnectionSettings,
    DatabaseMissing,
    PermissionDenied,
    ServerUnavailable,
    SlotBusy,
    SlotLost,
    SlotMissing,
    SlotNotReady,
)

pytestmark = pytest.mark.usefixtures("virtual_time")

QUICK = RetryPolicy(backoff_initial_s=0.001, backoff_max_s=0.002, startup_timeout_s=5.0)


class Script:
    """Sessions that end as scripted; the last entry repeats.

    Each entry is (whether it streams first, its error). With None it runs until
    stopped.
    """

    def __init__(self, *entries: tuple[bool, BaseException | None]) -> None:
        self._entries = list(entries)
        self.count = 0

    def attempt(self, on_state: Callable[[State, str], None]) -> Attempt:
        entry = self._entries[min(self.count, len(self._entries) - 1)]
        self.count += 1
        return Attempt(*entry, on_state)


class Attempt:
    def __init__(
        self,
        streams: bool,  # noqa: FBT001 - an entry of a script, unpacked
        end: BaseException | None,
        on_state: Callable[[State, str], None],
    ) -> None:
        self._streams = streams
        self._end = end
        self._on_state = on_state
        self._stopped = asyncio.Event()
        self.place = "what follows 0/10"

    async def run(self) -> None:
        self._on_state(State.STARTING, "")
        if self._streams:
            self._on_state(State.STREAMING, "")
        if self._end is not None:
            await asyncio.sleep(0)
            raise self._end
        await self._stopped.wait()

    def stop(self) -> None:
        self._stopped.set()


def supervised(script: Script, patience: RetryPolicy = QUICK) -> Supervisor:
    return Supervisor(script.attempt, patience, RuntimeState())


@pytest.mark.parametrize(
    ("end", "code"),
    [
        (AuthenticationRefused(), ExitCode.REQUIREMENT),
        (DatabaseMissing(), ExitCode.REQUIREMENT),
        (PermissionDenied(), ExitCode.REQUIREMENT),
        (SinkDenied(), ExitCode.REQUIREMENT),
        (RequirementMissing(), ExitCode.REQUIREMENT),
        (SlotMissing(), ExitCode.REQUIREMENT),
        (BadConnectionSettings(), ExitCode.USAGE),
        (SlotLost(), ExitCode.OPERATOR),
        (OperatorNeeded(), ExitCode.OPERATOR),
        (KeyError("a bug"), ExitCode.FAILED),
    ],
)
async def test_startup_error_has_its_documented_exit_code(
    end: Exception, code: ExitCode
) -> None:
    script = Script((False, end))

    assert await supervised(script).run() is code
    assert script.count == 1


async def test_externally_cancelled_session_is_retried() -> None:
    """Treated as a stop, it would exit with code 0 and go unnoticed."""
    script = Script((True, asyncio.CancelledError()), (True, None))
    subject = supervised(script)
    run = asyncio.create_task(subject.run())

    await eventually(lambda: script.count == 2 or run.done())

    assert not run.done()
    await eventually(lambda: subject.state is State.STREAMING)
    subject.stop()
    assert await run is ExitCode.CLEAN


@pytest.mark.parametrize(
    ("end", "code"),
    [
        (RequirementMissing(), ExitCode.REQUIREMENT),
        (ColumnMissing(), ExitCode.REQUIREMENT),
        (SlotMissing(), ExitCode.OPERATOR),
        (SlotLost(), ExitCode.OPERATOR),
        (DecodeError(), ExitCode.UNACKNOWLEDGED),
        (MappingError(), ExitCode.UNACKNOWLEDGED),
        (RecordRefused(), ExitCode.UNACKNOWLEDGED),
    ],
)
async def test_runtime_error_has_its_documented_exit_code(
    end: Exception, code: ExitCode
) -> None:
    assert await supervised(Script((True, end))).run() is code


@pytest.mark.parametrize(
    "end",
    [
        StreamLost(),
        SinkUnavailable(),
        SinkUncertain(),
        ServerUnavailable(),
        # Secrets are rotated, so a login that worked once is retried.
        AuthenticationRefused(),
        SinkDenied(),
        # A password file is briefly empty or absent while it is replaced.
        BadConnectionSettings(),
    ],
)
async def test_transient_errors_are_retried(end: Exception) -> None:
    script = Script((True, end), (True, end), (True, None))
    subject = supervised(script)
    run = asyncio.create_task(subject.run())

    await eventually(lambda: script.count == 3)
    await eventually(lambda: subject.state is State.STREAMING)
    subject.stop()

    assert await run is ExitCode.CLEAN


async def test_remedy_is_shown_while_its_error_is_current() -> None:
    end = SinkUnavailable("k:9092: connection refused", hint="start the broker")
    patient = replace(QUICK, backoff_initial_s=60.0, backoff_max_s=60.0)
    subject = supervised(Script((True, end)), patient)
    assert subject.remedy == ""
    run = asyncio.create_task(subject.run())

    await eventually(lambda: subject.state is State.RETRYING)
    assert subject.remedy == "start the broker"
    assert subject.runbook == "docs/runbook.md#the-broker-does-not-answer"
    subject.reason = "slot a is in use"
    assert (subject.remedy, subject.runbook) == ("", "")
    subject.stop()

    assert await run is ExitCode.CLEAN


async def test_last_cause_is_shown_during_the_next_attempt() -> None:
    end = SinkUnavailable("k:9092: connection refused", hint="start the broker")
    script = Script((True, end), (False, None))
    subject = supervised(script)
    run = asyncio.create_task(subject.run())

    await eventually(lambda: script.count == 2)
    await asyncio.sleep(1)

    assert subject.state is State.STARTING
    assert (subject.reason, subject.remedy) == (str(end), end.hint)
    subject.stop()
    assert await run is ExitCode.CLEAN


def test_altered_table_is_not_logged_as_an_unreachable_server() -> None:
    assert log_fields_of(TableAltered())["runbook"] == (
        "docs/runbook.md#an-outbox-table-was-altered"
    )


async def test_startup_timeout_limits_the_wait_for_the_server() -> None:
    script = Script((False, ServerUnavailable("db:5432: nobody there")))
    patience = RetryPolicy(
        startup_timeout_s=0.05, backoff_initial_s=0.001, backoff_max_s=0.01
    )

    assert await supervised(script, patience).run() is ExitCode.REQUIREMENT
    assert script.count > 1


@pytest.mark.parametrize(
    "end",
    [
        ServerUnavailable("db:5432: the database system is starting up"),
        AuthenticationRefused("the password has been rotated"),
        SinkUnavailable(),
    ],
)
async def test_a_standby_survives_an_outage_however_long_it_has_waited(
    end: Exception,
) -> None:
    busy = SlotBusy("slot s is in use by pid 7")
    script = Script(*[(False, busy)] * 20, *[(False, end)] * 20, (True, None))
    patience = RetryPolicy(
        startup_timeout_s=0.005, backoff_initial_s=0.001, backoff_max_s=0.002
    )
    subject = supervised(script, patience)
    run = asyncio.create_task(subject.run())

    await eventually(lambda: subject.state is State.STREAMING or run.done())
    subject.stop()

    assert await run is ExitCode.CLEAN


async def test_long_first_snapshot_does_not_hit_the_startup_timeout() -> None:
    class Snapshot(Attempt):
        async def run(self) -> None:
            await asyncio.sleep(patience.startup_timeout_s)
            await super().run()

    lost = ServerUnavailable("connection lost")
    script = Script((False, FirstStart()), (False, lost), (False, lost), (True, None))
    patience = RetryPolicy(
        startup_timeout_s=0.02, backoff_initial_s=0.001, backoff_max_s=0.002
    )
    subject = Supervisor(
        script.attempt,
        patience,
        RuntimeState(),
        recovery=lambda exc: (
            Snapshot(False, lost, lambda *_: None)  # noqa: FBT003 - does not stream
            if isinstance(exc, FirstStart)
            else None
        ),
    )
    run = asyncio.create_task(subject.run())

    await eventually(lambda: subject.state is State.STREAMING or run.done())
    subject.stop()

    assert await run is ExitCode.CLEAN


async def test_wait_for_a_busy_slot_is_unlimited_by_default() -> None:
    busy = SlotBusy("slot s is in use by pid 7")
    script = Script(*[(False, busy)] * 20, (True, None))
    subject = supervised(script)
    run = asyncio.create_task(subject.run())

    await eventually(lambda: subject.state is State.STREAMING)
    subject.stop()

    assert await run is ExitCode.CLEAN


async def test_wait_for_a_busy_slot_ends_at_the_limit() -> None:
    patience = RetryPolicy(
        slot_wait_s=0.05, backoff_initial_s=0.001, backoff_max_s=0.01
    )
    subject = supervised(Script((False, SlotBusy("in use by pid 7"))), patience)

    assert await subject.run() is ExitCode.SLOT_WAIT
    assert "pid 7" in subject.reason


async def test_outage_does_not_count_as_waiting_for_the_slot() -> None:
    """The slot was idle meanwhile, and its current consumer may leave soon."""
    busy, away = SlotBusy("in use by pid 7"), ServerUnavailable("nobody there")
    script = Script((False, busy), *[(False, away)] * 30, (False, busy), (True, None))
    patience = RetryPolicy(
        slot_wait_s=0.05, backoff_initial_s=0.004, backoff_max_s=0.005
    )
    subject = supervised(script, patience)
    run = asyncio.create_task(subject.run())

    await eventually(lambda: subject.state is State.STREAMING or run.done())
    subject.stop()

    assert await run is ExitCode.CLEAN


async def test_relay_with_an_endpoint_waits_for_an_operator() -> None:
    patience = RetryPolicy(backoff_initial_s=0.001, waits_for_operator=True)
    subject = supervised(Script((False, SlotLost("slot s is lost"))), patience)
    run = asyncio.create_task(subject.run())

    await eventually(lambda: subject.state is State.SLOT_LOST)
    assert subject.reason == "slot s is lost"
    subject.stop()

    assert await run is ExitCode.OPERATOR


async def test_repeated_decoding_failure_is_reported_as_stuck() -> None:
    failure = DecodingFailed("invalid memory alloc request size (SQLSTATE XX000)")
    script = Script((True, failure))
    subject = supervised(script)
    run = asyncio.create_task(subject.run())

    await eventually(lambda: subject.state is State.STUCK)
    assert "stuck on what follows 0/10" in subject.reason
    assert "XX000" in subject.reason
    assert script.count >= 3
    subject.stop()

    assert await run is ExitCode.CLEAN


async def test_stop_before_streaming_is_clean_and_quick() -> None:
    subject = supervised(Script((False, None)))
    run = asyncio.create_task(subject.run())
    await eventually(lambda: subject._task is not None)

    subject.stop()

    async with asyncio.timeout(1):
        assert await run is ExitCode.CLEAN


@pytest.mark.parametrize("then", [State.STANDBY, State.RESNAPSHOT, State.STREAMING])
async def test_stop_holds_if_a_library_swallows_the_cancellation(then) -> None:
    is_closing = asyncio.Event()

    class Swallowing(Attempt):
        async def run(self) -> None:
            with suppress(asyncio.CancelledError):
                is_closing.set()
                await asyncio.Future()
            self._on_state(then, "")
            await asyncio.Future()

    subject = Supervisor(
        lambda started: Swallowing(False, None, started),  # noqa: FBT003 - streams
        QUICK,
        RuntimeState(),
    )
    run = asyncio.create_task(subject.run())
    await is_closing.wait()

    subject.stop()

    async with asyncio.timeout(1):
        assert await run is ExitCode.CLEAN


@pytest.mark.parametrize(
    ("end", "code"),
    [(Undelivered, ExitCode.UNACKNOWLEDGED), (TableAltered, ExitCode.CLEAN)],
)
async def test_stop_reports_only_unacknowledged_events(end, code) -> None:
    class Open(Attempt):
        async def run(self) -> None:
            self._on_state(State.STREAMING, "")
            await self._stopped.wait()
            raise end

    subject = Supervisor(
        lambda started: Open(True, None, started),  # noqa: FBT003 - streams
        QUICK,
        RuntimeState(),
    )
    run = asyncio.create_task(subject.run())
    await eventually(lambda: subject.state is State.STREAMING)

    subject.stop()

    assert await run is code


async def test_a_second_signal_does_not_wait_for_the_drain() -> None:
    class Deaf(Attempt):
        def stop(self) -> None:
            pass

    subject = Supervisor(
        lambda started: Deaf(True, None, started),  # noqa: FBT003 - streams
        QUICK,
        RuntimeState(),
    )
    run = asyncio.create_task(subject.run())
    await eventually(lambda: subject.state is State.STREAMING)

    subject.stop()
    assert subject.state is State.DRAINING
    subject.stop()

    async with asyncio.timeout(1):
        assert await run is ExitCode.UNACKNOWLEDGED


class Resnapshot(Attempt):
    """Runs until it is cancelled, or ends as scripted."""

    def __init__(self, end: Exception | None = None) -> None:
        super().__init__(False, end, lambda *_: None)  # noqa: FBT003 - does not stream
        self.task: asyncio.Task[object] | None = None

    async def run(self) -> None:
        self.task = asyncio.current_task()
        await super().run()


async def test_one_signal_in_a_resnapshot_is_a_clean_stop() -> None:
    """It resumes at the next start; only a second signal forces a stop."""
    made = Resnapshot()
    subject = Supervisor(
        Script((False, FirstStart())).attempt,
        QUICK,
        RuntimeState(),
        recovery=lambda _exc: made,
    )
    run = asyncio.create_task(subject.run())
    await eventually(lambda: made.task is not None)
    assert subject.state is State.RESNAPSHOT

    subject.stop()

    async with asyncio.timeout(1):
        assert await run is ExitCode.CLEAN


async def test_transactions_that_block_a_new_slot_are_awaited() -> None:
    """The startup timeout does not apply: they are reported, and end eventually."""
    blocked = SlotNotReady("not ready", hint="pid 17 has been open for an hour")
    ends: list[Exception | None] = [blocked, blocked, blocked, None]
    seen: list[str] = []

    def recovery(_exc: Exception) -> Resnapshot:
        seen.append(subject.reason)
        return Resnapshot(ends.pop(0))

    subject = Supervisor(
        Script((False, FirstStart())).attempt,
        replace(QUICK, startup_timeout_s=0.0),
        RuntimeState(),
        recovery=recovery,
    )
    run = asyncio.create_task(subject.run())
    await eventually(lambda: not ends, what="it has tried four times")
    await eventually(lambda: subject.state is State.RESNAPSHOT)
    assert all("pid 17" in reason for reason in seen[1:])

    subject.stop()

    async with asyncio.timeout(1):
        assert await run is ExitCode.CLEAN


async def test_errors_are_counted_by_kind() -> None:
    runtime = RuntimeState()
    script = Script((True, StreamLost()), (True, CdcError("no way")))

    await Supervisor(script.attempt, QUICK, runtime).run()

    for kind in ("stream", "error"):
        name = "walferry_errors_total"
        assert (
            RelayMetrics(runtime).registry.get_sample_value(name, {"kind": kind}) == 1.0
        )


class Waiting(Attempt):
    """Reports that it is a standby until the test lets it continue."""

    async def run(self) -> None:
        while not self._stopped.is_set():
            self._on_state(State.STANDBY, "led by pid 7")
            await asyncio.sleep(0)
        raise ServerUnavailable


async def test_a_standby_is_shown_as_one_and_logged_once() -> None:
    runtime = RuntimeState()
    subject = Supervisor(lambda on: Waiting(False, None, on), QUICK, runtime)  # noqa: FBT003 - does not stream
    with capture_logs() as lines:
        run = asyncio.create_task(subject.run())
        await eventually(lambda: subject.state is State.STANDBY)
        value = RelayMetrics(runtime).registry.get_sample_value
        assert value("walferry_state", {"state": "standby"}) == 1
        assert value("walferry_leader") == 0
        assert subject.reason == "led by pid 7"
        await eventually(lambda: lines)
        subject.stop()
        assert await run is ExitCode.CLEAN
    shown = [line["event"] for line in lines if line["log_level"] != "debug"]
    assert shown == ["standby", "state"]


async def test_standby_exits_at_the_wait_limit() -> None:
    patience = replace(QUICK, slot_wait_s=0.05)
    subject = Supervisor(
        lambda on_state: Waiting(False, None, on_state),  # noqa: FBT003 - does not stream
        patience,
        RuntimeState(),
    )

    assert await subject.run() is ExitCode.SLOT_WAIT
    assert subject.reason == "led by pid 7; waited 0.05 s"


async def test_standby_retries_a_lost_server_indefinitely() -> None:
    """The startup timeout no longer applies."""
    sessions: list[Attempt] = []

    def attempt(on_state: Callable[[State, str], None]) -> Attempt:
        away = ServerUnavailable("db:5432: nobody there")
        has_server = len(sessions) in (0, 20)
        kind = Waiting if has_server else Attempt
        sessions.append(kind(False, away, on_state))  # noqa: FBT003 - does not stream
        return sessions[-1]

    patience = replace(QUICK, startup_timeout_s=0.005)
    subject = Supervisor(attempt, patience, RuntimeState())
    run = asyncio.create_task(subject.run())
    await eventually(lambda: subject.state is State.STANDBY)

    sessions[0].stop()

    await eventually(lambda: len(sessions) == 21 and subject.state is State.STANDBY)
    subject.stop()
    assert await run is ExitCode.CLEAN
