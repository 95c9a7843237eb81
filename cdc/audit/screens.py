"""The output of ``cdc status`` and ``cdc trace``, as text and as JSON."""

from __future__ import annotations

from datetime import UTC, datetime
from itertools import groupby
from typing import TYPE_CHECKING, Any

from cdc.audit.report import SCHEMA_VERSION
from cdc.audit.status import UNKNOWN
from cdc.outbox.json_values import as_json
from cdc.parking.entry import Outcome
from cdc.relay_states import State
from slots.state.limits import show_bytes, show_seconds
from slots.text import counted, shell_command

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from cdc.audit.problems import Problem
    from cdc.audit.status import RelayStatus
    from cdc.audit.trace import Trace, TracedEvent


def status_document(status: RelayStatus) -> dict[str, Any]:
    """Return the output of ``cdc status --json``."""
    position = status.position
    stop = position.last_stop if position else None
    return {
        "schema_version": SCHEMA_VERSION,
        "relay": status.name,
        "healthy": not status.problems,
        "state": status.state,
        "delivery": status.delivery,
        "leader": status.leader,
        "standbys": status.standbys,
        "processes": status.processes,
        "lock_holder": status.holder,
        "lag": status.lag,
        "parked_events": status.parked,
        "skipped_events": status.skipped,
        "position_stored_at": _time(position.stored_at_ms) if position else None,
        "last_stop": stop
        and {
            "at": _time(stop.at_ms),
            "kind": stop.kind,
            "reason": stop.reason,
            "remedy": stop.remedy,
            "runbook": stop.runbook,
            "is_current": status.current_stop is not None,
        },
        "problems": status.problems,
    }


def status_lines(status: RelayStatus) -> Iterator[str]:
    """Yield the output of ``cdc status``."""
    nobody = UNKNOWN if status.processes is None else "none"
    holder = status.holder and f"Postgres session {status.holder}"
    yield f"Relay {status.name}: {'NOT HEALTHY' if status.problems else 'healthy'}"
    yield _field("state", status.state)
    yield _field("leader", status.leader or holder or nobody)
    yield _field("standbys", "; ".join(map(str, status.standbys)) or nobody)
    for one in status.processes or ():
        if one != status.leader and one not in status.standbys:
            yield _field("process", f"{one}: {one.state} {show_seconds(one.age_s)} ago")
    yield _field("guarantee", status.delivery.replace("_", " "))
    yield _field("lag", ", ".join(_lag(status)) or UNKNOWN)
    yield _field("parked", UNKNOWN if status.parked is None else f"{status.parked:,}")
    if status.skipped:
        yield _field("skipped", f"{status.skipped:,}")
    yield from _last_stop(status)
    yield from _problems(status.problems)


def trace_document(trace: Trace) -> dict[str, Any]:
    """Return the output of ``cdc trace --json``."""
    return {
        "schema_version": SCHEMA_VERSION,
        "relay": trace.config.name,
        "events": [
            {
                "id": one.id,
                "key": as_json(one.key),
                "state": one.state,
                "reason": one.reason,
                "table": one.table,
                "topic": one.topic,
                "written_at": _time(one.written_ms) if one.written_ms else None,
                "committed_at": one.committed,
                "records": one.records,
                "consumers": one.consumers,
            }
            for one in trace.events
        ],
        "searched": {
            "tables": [str(table) for table in trace.config.source.tables],
            "partitions": trace.scans,
            "records_read": trace.records_read,
        },
        "problems": trace.problems,
        "relay_problems": trace.relay_problems,
    }


def trace_lines(trace: Trace) -> Iterator[str]:
    """Yield the output of ``cdc trace``."""
    request = trace.request
    for event in trace.events:
        yield from _event(event)
        yield ""
    if not trace.events:
        wanted = (
            f"id {request.event_id}" if request.key is None else f"key {request.key}"
        )
        yield from (f"No event found with {wanted}.", "")
    elif request.key is not None and len(trace.events) >= request.last:
        yield from ("There may be older events; raise --last to see them.", "")
    yield "Searched"
    yield _field("tables", ", ".join(map(str, trace.config.source.tables)))
    if trace.has_outcomes:
        yield _field("relay", "its position, and parked, skipped and discarded events")
    yield from _scans(trace)
    yield from _problems(trace.problems)
    if trace.relay_problems:
        yield from ("", f"Relay {trace.config.name}: NOT HEALTHY")
        yield from _problems(trace.relay_problems)


def _lag(status: RelayStatus) -> Iterator[str]:
    lag = status.lag
    if lag.wal_bytes is not None:
        yield f"{show_bytes(lag.wal_bytes)} of WAL"
    if lag.events is not None:
        yield counted(lag.events, "event")
    # A relay that is retrying is not the leader, but knows the age of its oldest
    # unacknowledged event.
    processes = [status.leader] if status.leader else status.processes or []
    if age_s := lag.age_s or max((p.oldest_unacked_s for p in processes), default=0):
        yield f"oldest unacknowledged event {show_seconds(age_s)}"


def _last_stop(status: RelayStatus) -> Iterator[str]:
    position, label = status.position, "last stop"
    if position is None:
        yield _field(label, UNKNOWN if status.parked is None else "none recorded")
        return
    if status.state == State.STOPPED and status.current_stop is None:
        yield _field(
            label,
            f"after {_time(position.stored_at_ms)}, with no reason recorded: it may"
            " have been killed, or lost a connection",
        )
        label = "earlier"
    elif position.last_stop is None:
        yield _field(label, "none recorded")
    if stop := position.last_stop:
        reason = stop.reason
        if stop.kind != "requested" and not status.problems:
            reason = f"an error ({stop.kind}), since resolved"
        yield _field(label, f"{_time(stop.at_ms)}: {reason}")
        if status.current_stop and stop.remedy:
            yield _field("remedy", stop.remedy)
            yield _field("runbook", stop.runbook)


def _event(event: TracedEvent) -> Iterator[str]:
    yield f"Event {event.id or '(no id)'}: {event.state.replace('_', ' ')}"
    if event.reason:
        yield _field("reason", event.reason)
    if event.state == Outcome.PARKED and event.id:
        options_end = ["--"] * event.id.startswith("-")
        retry = shell_command("cdc", "parked", "retry", *options_end, event.id)
        yield _field("retry", retry)
    if event.key is not None:
        yield _field("key", event.key.decode(errors="backslashreplace"))
    yield _field("row", event.table or "no longer in the outbox")
    earliest = event.written_ms and f"at or after {_time(event.written_ms)}"
    yield _field("committed", event.committed or earliest or "time unknown")
    if event.topic and not event.records:
        yield _field("topic", event.topic)
    for one in event.records:
        place = f"topic {one.topic}, partition {one.partition}, offset {one.offset}"
        yield _field("record", place + f" (replay {one.replay})" * bool(one.replay))
        for group, has_passed in one.groups.items():
            yield _field("group", f"{group}: {'passed' if has_passed else 'not yet'}")
    for state in event.consumers:
        at = f" at {_time(state.at.timestamp() * 1000)}" if state.at else ""
        text = state.state.replace("not_recorded", "no entry (not received, or pruned)")
        text += at + (f": {state.error}" if state.error else "")
        yield _field("consumer", f"{state.consumer} in {state.database}: {text}")


def _scans(trace: Trace) -> Iterator[str]:
    if trace.scans is None:
        yield _field("sink", "not searched: it cannot be read back")
        return
    if not trace.scans:
        yield _field("sink", "no topic was read")
    for (topic, since_ms, xid), group in groupby(
        trace.scans, lambda s: (s.topic, s.since_ms, s.since_xid)
    ):
        scans = list(group)
        start = _time(since_ms) if since_ms else "the beginning"
        start = f"around transaction {xid}" if xid else start
        end = " to the end" * all(one.is_complete for one in scans)
        numbers = ", ".join(str(one.partition) for one in scans)
        count = sum(one.records for one in scans)
        read = f"{counted(count, 'record')} from {start}{end}"
        text = f"{topic}, partition {numbers}: {read}"
        yield _field("topic", text)
    has_all = trace.events and all(one.records and one.table for one in trace.events)
    if not has_all and not all(one.is_complete for one in trace.scans):
        yield "The search was limited; use --since TIME, or raise --max-records."


def _problems(problems: Iterable[Problem]) -> Iterator[str]:
    for one in problems:
        yield from ("", f"Problem: {one.reason}")
        if one.remedy:
            yield f"  -> {one.remedy}"


def _field(name: str, value: object) -> str:
    return f"  {name:<11}{value}"


def _time(at_ms: float) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
