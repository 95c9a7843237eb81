"""The loop's promises. Each rule yields how a finished run has broken it."""

from collections import defaultdict
from itertools import pairwise

from tests.simulation.consumer.run import STALLED

_MAX_WAITING = 1000
_MAX_BACKOFF_S = 10
_OUTAGE_S = 60
_RETRY_PAUSE_S = 4
_NOTICE_S = 5.01


def violations(run):
    return [problem for rule in RULES for problem in [*rule(run)][:1]]


def everything_is_applied(run):
    if not run.is_complete():
        yield f"only {len(run.database.applied)} events were applied"


def keys_keep_their_order(run):
    last_at = {}
    for message in run.sent:
        at = run.database.applied.get(message.id, float("inf"))
        if at < last_at.get(message.key, 0):
            yield f"{message.id} overtook an event of its key"
        last_at[message.key] = at


def key_has_one_handler_at_a_time(run):
    free_at = defaultdict(float)
    for this in run.database.tries:
        if this.began < free_at[this.key]:
            yield f"{this.event_id} ran beside another event of its key"
        free_at[this.key] = this.ended


def commit_precedes_acknowledgement(run):
    for name, at in run.broker.acknowledged.items():
        if run.database.committed.get(name, float("inf")) > at:
            yield f"{name} was acknowledged before its commit"


def backlog_stays_in_the_broker(run):
    # Beyond the limit: those that run, one request, and a keep-alive's message.
    if run.broker.most_unfinished > _MAX_WAITING + 3 * run.scenario.concurrency + 1:
        yield f"{run.broker.most_unfinished} messages were held at once"


def broker_is_kept_alive(run):
    scenario = run.scenario
    # Without concurrency, the handler runs in the loop.
    handler_s = 1.5 * max(scenario.work_s, scenario.retry_s * bool(scenario.parked))
    limit_s = 1 + handler_s * (scenario.concurrency == 1)
    for earlier, later in pairwise(run.broker.contacts):
        if later - earlier > limit_s:
            yield f"the broker heard nothing for {later - earlier:.1f} s"


def backoff_grows(run):
    scenario = run.scenario
    # A new copy, tries that we miss, or a longer wait.
    if scenario.rebalances or scenario.outage_s or scenario.pause_s:
        return
    times = _stalled_tries(run, are_retries=False)
    for number, (earlier, later) in enumerate(pairwise(times)):
        wait_s = min(2**number, _MAX_BACKOFF_S)
        latest_s = wait_s + 1 + 1.5 * max(scenario.work_s, scenario.retry_s)
        if not wait_s / 2 <= later - earlier <= latest_s:
            yield f"wait {number + 1} took {later - earlier:.1f} s"


def retry_pauses_after_a_transient_error(run):
    for earlier, later in pairwise(_stalled_tries(run, are_retries=True)):
        if later - earlier < _RETRY_PAUSE_S:
            yield f"a retry followed a transient error after {later - earlier:.1f} s"


def _stalled_tries(run, *, are_retries):
    return [
        this.began
        for this in run.database.tries
        if (this.event_id, this.is_retry) == (STALLED, are_retries)
        and this.began < run.scenario.stall_s
    ]


def lasting_stall_shows(run):
    # It starts again with the last rebalance, within 20 s, or only after a pause.
    scenario = run.scenario
    pause_ends = scenario.pause_s and scenario.pause_at + scenario.pause_s
    since = _OUTAGE_S + 5 + max(20 * bool(scenario.rebalances), pause_ends)
    for at, state, _ in run.samples:
        if since < at < run.scenario.stall_s and state != "waiting":
            yield f"the state was {state} after a stall of {at:.0f} s"


def retries_leave_workers_for_new_messages(run):
    scenario = run.scenario
    if scenario.per_s or scenario.concurrency == 1:  # at times, nothing new waits
        return
    until = max((at for at, _, backlog in run.samples if backlog), default=0)
    changes = sorted(
        change
        for this in run.database.tries
        if this.is_retry and this.began < until
        for change in [(this.began, 1), (this.ended, -1)]
    )
    running = 0
    for at, change in changes:
        running += change
        is_paused = any(state == "paused" for _, state, _ in run.samples)
        if 2 * running > scenario.concurrency and not is_paused:
            yield f"{running} retries ran at {at:.0f} s, beside a backlog"


def no_handler_starts_in_a_pause(run):
    scenario = run.scenario
    since = scenario.pause_at and scenario.pause_at + _NOTICE_S
    for this in run.database.tries:
        if since <= this.began < scenario.pause_at + scenario.pause_s:
            yield f"{this.event_id} was tried at {this.began:.1f} s"


RULES = (
    everything_is_applied,
    keys_keep_their_order,
    key_has_one_handler_at_a_time,
    commit_precedes_acknowledgement,
    backlog_stays_in_the_broker,
    broker_is_kept_alive,
    backoff_grows,
    retry_pauses_after_a_transient_error,
    lasting_stall_shows,
    retries_leave_workers_for_new_messages,
    no_handler_starts_in_a_pause,
)
