"""Runs scenarios, several at a time, and reports what they found and covered."""

import asyncio
import contextlib
import itertools
import random
import traceback
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from tests.system import diagnostics, steps
from tests.system.remedies import Undecided
from tests.system.steps import STEPS
from tests.system.system import System
from tests.system.waiting import Violation

_RUN_LIMIT_S = 900


@dataclass
class Outcome:
    scenario: Any
    log: list[str]
    kind: str = ""  # of the failure; empty for a pass
    message: str = ""
    events: int = 0
    pairs: set[tuple[str, str]] = field(default_factory=set)
    exemptions: set[str] = field(default_factory=set)

    def __str__(self):
        return f"{self.message}\n  make soak ARGS=\"--replay '{self.scenario}'\""


async def run_all(scenarios, servers, on_outcome=None):
    """Return the outcomes in the order of the scenarios."""
    room = asyncio.Semaphore(servers.jobs)

    async def run_in_turn(scenario):
        async with room:
            outcome = await run(scenario, servers)
        if on_outcome:
            on_outcome(outcome)
        return outcome

    return await asyncio.gather(*map(run_in_turn, scenarios))


async def run(scenario, servers):
    system = System(scenario.settings)
    outcome = Outcome(scenario, system.log)
    try:
        async with system, asyncio.timeout(_RUN_LIMIT_S):
            await system.open(servers)
            system.push_async_exit(system.note_state_on_failure)
            for step in scenario.steps:
                if STEPS[step.name].applies_to(scenario.settings):
                    outcome.pairs |= {(one, step.name) for one in system.conditions}
                    await _take(system, step)
            await _heal(system)
            found = await _verify(system)
            outcome.exemptions = {anomaly.exemption for anomaly in found}
    except Violation as violation:
        outcome.kind, outcome.message = violation.kind, str(violation)
    except Exception as error:  # noqa: BLE001 - the other runs continue
        outcome.kind, outcome.message = type(error).__name__, repr(error)
        system.note(traceback.format_exc())
    outcome.events = len(system.history.committed)
    return outcome


async def _take(system, step):
    history, kind = system.history, STEPS[step.name]
    system.note(f"{step}, after event {max(history.committed)}")
    system.rng = random.Random(str(step))  # noqa: S311
    await system.write()
    with contextlib.suppress(Undecided):  # not tolerated once all is healed
        await kind.run(system)
    await system.settle()
    if system.has_open_gap:
        history.unproven |= history.committed.keys()
    if system.may_stop:
        system.allowed_alarms.add("outage")
    system.may_stop = system.has_open_gap = system.is_just_promoted = False
    await system.database.note_confirmed()
    await system.judge()


async def _heal(system):
    """End every condition, and wait until nothing is left to deliver."""
    system.note(f"healing, after event {max(system.history.committed)}")
    system.rng = random.Random(0)  # noqa: S311
    await system.unblock()
    await _prove_rows(system)
    if system.history.compacted_topics:
        await _decide_kept_rows(system)
    if system.has_rejected_event:
        await steps.raise_size_limit(system)
    await system.catch_up()
    if system.has_rejected_event:
        await system.operate_until(lambda: _unpark(system), "nothing is parked")
    await diagnostics.status(system, is_healed=True)


async def _prove_rows(system):
    """Replay the rows in gaps; no other row of a polling relay may be unproven."""
    history = system.history
    if system.has_skipped_gap or history.unproven:
        await system.catch_up()
        await steps.replay_unproven(system)
    elif system.settings["source"] == "polling" and not history.polled:
        await diagnostics.unproven_rows(system)


async def _decide_kept_rows(system):
    """Replay each kept row that is its key's newest value, and discard the others.

    Only a restart of ``seq`` excuses such a row. Otherwise it is just discarded, which
    ends the alarm, and the oracle judges its absence.
    """
    history = system.history
    await system.catch_up()
    state = [one for one in history.committed.values() if one.topic == "state"]
    newest = {event.key: event for event in state}
    for one in (await system.cdc("parked", "list", "--skipped", "--json")).json:
        if "may hold a newer value" not in one["reason"]:
            continue
        event = next(e for e in state if (e.id, e.key) == (one["id"], one["key"]))
        if event is newest[event.key] and history.has_restarted_seq:
            async with steps.new_runs(system, history.replays):
                words = "replay", "--id", event.id, "--key", event.key, "--yes"
                await system.cdc(*words)
        else:
            await system.cdc("parked", "discard", "--skipped", one["position"], "--yes")
            history.discarded |= {event.number} if history.has_restarted_seq else set()


async def _verify(system):
    """Return the exempt anomalies of a healed system."""
    await system.stop_relays()
    await system.judge(is_final=True)
    if system.settings["sink"] in diagnostics.READABLE_SINKS:
        await diagnostics.audit_at_rest(system)
    await steps.prune(system)
    return await system.judge(is_final=True)


async def _unpark(system):
    """Discard what can never be mapped and retry the rest; tell if none was left."""
    parked = (await system.cdc("parked", "list", "--json")).json
    unmappable = {one.id for one in system.history.committed.values() if not one.topic}
    for one in parked:
        if one["id"] in unmappable:
            await steps.discard(system, one)
    if parked:
        await system.cdc("parked", "retry", "--all", "--wait", "10s", codes=(0, 5))
    return not parked


def coverage(outcomes):
    """Return a table of how many runs took each step under each condition."""
    counts = Counter(pair for outcome in outcomes for pair in outcome.pairs)
    conditions = [name for name, kind in STEPS.items() if kind.is_condition]
    groups = {"fault", "ddl", "command", "maintenance", "loss"}
    others = [name for name, kind in STEPS.items() if kind.group in groups]
    lines = [" ".join([" " * 18, *conditions])]
    for name in others:
        cells = [f"{counts[one, name] or '.':>{len(one)}}" for one in conditions]
        lines.append(" ".join([f"{name:18}", *cells]))
    pairs = list(itertools.product(conditions, others))
    lines.append(f"{len(counts.keys() & pairs)} of {len(pairs)} pairs covered")
    used = Counter(name for outcome in outcomes for name in outcome.exemptions)
    lines += [f"exemption {name}: {runs} runs" for name, runs in sorted(used.items())]
    return "\n".join(lines)
