"""``cdc audit``, ``status`` and ``trace`` have to agree with the oracle."""

from collections import Counter

from tests.brokers.registry import brokers_with
from tests.system.database import TIME_ZONE
from tests.system.oracle import anomalies
from tests.system.remedies import WITHHELD
from tests.system.waiting import Violation

READABLE_SINKS = brokers_with("is_readable")
_FINDINGS, _UNHEALTHY, _NOT_FOUND = 7, 8, 9
_ANOMALIES = {
    "duplicated": "duplicated",
    "out_of_order": "reordered",
    "missing": "lost",
}
_LASTING_S = 1.0  # longer than an event that is merely in flight
_ALARMS = {
    "outage": "while there was no slot",
    "topic_lost": "deleted, recreated or truncated",
    "rows_deleted": "deleted before being polled",
    "retention": "has not been pruned",
    "parked": " parked",
    "withheld": WITHHELD,
    "backlog": "waiting, the oldest for",
}


async def audit(system):
    """Return the audit's report, once its exit code and result agree with that."""
    result = await system.cdc("audit", "--json", codes=(0, _FINDINGS))
    report = result.json
    signs = result.code == _FINDINGS, report["result"] == "findings"
    if set(signs) != {bool(report["findings"])}:
        raise Violation("wrong exit code", f"{result.code} for {report['counts']}")
    alarms = {_alarm_of(one) for one in report["losses"]}
    if unexplained := alarms - system.allowed_alarms - system.due_alarms:
        raise Violation("false alarm", unexplained)
    has_doubts = alarms or report["counts"]["verified"] < report["rows"]
    if report["result"] == "clean" and has_doubts and not report["tolerated"]:
        raise Violation("false all-clear", f"{alarms}, {report['counts']}")
    return report


async def audit_under_load(system):
    """Audit while events are written and published: there is no false alarm."""
    async with system.under_load():
        report = await audit(system)
    await compare_findings(system, report)


async def audit_at_rest(system):
    """With everything delivered and the relay stopped, the counts are exact."""
    history, report = system.history, await audit(system)
    await compare_findings(system, report)
    rows = await system.application.rows()
    records = [one for one in await system.broker.records() if not one.is_erased]
    absent = rows - {record.number for record in records}
    compacted = {n for n in rows if history.committed[n].topic == "state"}
    # Recovery may keep a row whose record we had read before it was compacted away.
    absent |= compacted & history.discarded if history.has_restarted_seq else set()
    compacted -= absent & history.discarded  # the audit must call those discarded
    streamed = Counter(record.number for record in records if not record.run)
    counts = Counter(report["counts"])
    found = ("verified", "duplicated", "out_of_order", "compacted", "pending")
    expected = {
        "rows": (len(rows), report["rows"]),
        "withheld": (len(absent - compacted), counts["skipped"] + counts["discarded"]),
        "found": (len(rows - absent | compacted), sum(counts[one] for one in found)),
        "unreported losses": (
            set(),
            system.due_alarms - {_alarm_of(one) for one in report["losses"]},
        ),
    }
    if not compacted:
        expected["unchecked"] = 0, report["unchecked"]
        expected["blind spots"] = [], report["blind_spots"]
    if not (compacted or absent or report["losses"] or report["findings"]):
        expected["result"] = "clean", report["result"]
    if system.settings["ids"] != "serial" and not compacted:
        expected["duplicated"] = (
            sum(streamed[n] > 1 for n in rows),
            counts["duplicated"],
        )
    for name, (oracle, said) in expected.items():
        if oracle != said:
            raise Violation(
                "audit miscounts", f"{name}: {oracle}, not {said}; {+counts}"
            )


async def compare_findings(system, report, lost=()):
    """Require that each finding is true; return the events reported as missing."""
    history, committed = system.history, system.history.committed
    known = {
        (anomaly.kind, committed[anomaly.number].id)
        for anomaly in await system.judge()
        if anomaly.number in committed
    }
    # Unconfirmed events are resent to a recreated topic, possibly after newer ones.
    held = [one for one in await system.broker.records() if not one.is_erased]
    known |= {
        (kind, committed[number].id)
        for kind, number, _ in anomalies(history, held, committed, is_final=False)
        if kind == "reordered" and number in history.unreadable
    }
    numbers = {committed[number].id: number for number in lost}
    known |= {("lost", event_id) for event_id in numbers}
    for finding in report["findings"] + report["tolerated"]:
        if (_ANOMALIES.get(finding["kind"]), finding["id"]) not in known:
            raise Violation("unexplained audit finding", finding)
    return {numbers[f["id"]] for f in report["findings"] if f["kind"] == "missing"}


async def unproven_rows(system):
    """Without a gap, pruning calls no row unproven, even after updates and crashes."""
    await system.catch_up()
    words = "prune", "--keep", "1s", "--dry-run", "--json"
    result = await system.cdc(*words, changes={"CDC_RETENTION__TIME_ZONE": TIME_ZONE})
    unproven = sum(table["unproven"] for table in result.json)
    if unproven:
        raise Violation("needlessly unproven", f"{unproven} rows")


async def status(system, *, is_healed=False):
    """Wait until status and metrics show what waits or was lost, and nothing else."""

    async def agrees():
        result = await system.cdc("status", "--json", codes=(0, _UNHEALTHY))
        shown = result.json
        if bool(result.code) != bool(shown["problems"]):
            raise Violation("wrong exit code", f"{result.code} for {shown['problems']}")
        alarms = {_alarm_of(one) for one in shown["problems"]}
        due, allowed = set(system.due_alarms), set(system.allowed_alarms)
        allowed |= set() if is_healed else _awaiting_decision(system, shown)
        if system.missing_topics:
            due.add("waiting")
            allowed.add("backlog")
            alarms = {"waiting" if system.missing_topics[0] in a else a for a in alarms}
        if system.settings["retention"] == "1s" and await system.application.rows():
            allowed.add("retention")  # rows that must stay may have piled up
        if parked := await _parked(system):
            due.add("parked")
        checks = {
            "state": shown["state"] == "streaming",
            "standbys": len(shown["standbys"]) == len(system.relays) - 1,
            f"alarms {alarms}, due {due}": due <= alarms <= due | allowed,
            f"parked {parked}": (shown["parked_events"] or 0) >= len(parked),
        } | await _compare_metrics(system, shown)
        if wrong := [name for name, is_right in checks.items() if not is_right]:
            system.note(f"  the status disagrees: {wrong}")
        return not wrong

    await system.operate_until(agrees, "cdc status agrees with the oracle")


def _awaiting_decision(system, shown):
    """Return the alarms that may last until the operator has healed the system."""
    may_withhold = system.history.compacted_topics and shown["skipped_events"]
    causes = {"parked": system.has_rejected_event, "withheld": may_withhold}
    return {alarm for alarm, holds in causes.items() if holds}


async def _parked(system):
    """Return the rejected events that the relay must be holding."""
    history = system.history
    if system.settings["rejected"] == "skip":
        return set()
    rejected = {n for n, event in history.committed.items() if event.is_rejectable}
    arrived = {record.number for record in await system.broker.records()}
    return rejected - arrived - history.discarded - history.in_skipped_gap


async def _compare_metrics(system, shown):
    leaders = [one for one in system.relays if one.state == "streaming"]
    if not system.is_observed:
        return {}
    if not (metrics := leaders and await leaders[0].metrics()):
        return {"the leader serves metrics": False}
    is_waiting = metrics["oldest_unacked_seconds"] > 0
    return {
        "walferry_healthy": metrics["healthy"] == shown["healthy"],
        "walferry_parked_events": metrics["parked_events"] == shown["parked_events"],
        "walferry_oldest_unacked_seconds": is_waiting == bool(system.missing_topics),
    }


def _alarm_of(problem):
    """Name a problem; an unknown one keeps its text."""
    reason = problem["reason"]
    return next((name for name, text in _ALARMS.items() if text in reason), reason)


async def outage(system):
    """Wait until the metrics show a waiting event; the status has to agree."""

    async def is_shown():
        found = [await relay.metrics() for relay in system.relays]
        return any(
            one and one["oldest_unacked_seconds"] > _LASTING_S and not one["healthy"]
            for one in found
        )

    async def is_unhealthy():
        words = "status", "--json", "--timeout", "1s"
        return (await system.cdc(*words, codes=(0, _UNHEALTHY))).code

    await system.operate_until(is_shown, "the metrics show a waiting event")
    await system.operate_until(is_unhealthy, "cdc status shows the outage")


async def trace_lost(system, number, *, is_expired):
    """A lost event is not found, and retention is blamed only if it is the cause."""
    event_id = system.history.committed[number].id

    # On an idle server an audit can prove a horizon that the relay has yet to store.
    async def trace_if_passed():
        result = await system.cdc("trace", event_id, "--json", codes=(0, _NOT_FOUND))
        return '"state": "pending"' not in result.out and result

    result = await system.operate_until(trace_if_passed, f"event {number} is passed")
    found = [
        (one["state"], "retention" in one["reason"], "compaction" in one["reason"])
        for one in result.json["events"]
    ]
    if (result.code, found) != (_NOT_FOUND, [("not_found", is_expired, False)]):
        raise Violation("trace disagrees", result.json["events"])


async def trace(system):
    """An event is published if the broker had it before, and only if it has it now."""

    async def is_published():
        records = await system.broker.records()
        return any(one.number == event.number and not one.is_erased for one in records)

    events = [one for one in system.history.committed.values() if one.topic != "state"]
    event = system.rng.choice(events)
    was_published = await is_published()
    result = await system.cdc("trace", event.id, "--json", codes=(0, _NOT_FOUND))
    states = [one["state"] for one in result.json["events"]]
    if was_published:
        agrees = states == ["published"]
    else:
        agrees = await is_published() or not {"published", "not_found"} & {*states}
    if not agrees:
        raise Violation("trace disagrees", f"event {event.number} is {states}")
