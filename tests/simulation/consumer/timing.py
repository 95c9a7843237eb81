"""The promises about time and fairness. Each rule yields how a load has broken it.

Short histories are not judged by them, because there any step can be late.
"""

from itertools import pairwise

from tests.simulation.consumer.kernel import kernel
from tests.simulation.consumer.loads import STALLED

_MAX_WAITING = 1000
_MAX_BACKOFF_S = 10
_STALL_SHOWS_AFTER_S = 60
_RETRY_PAUSE_S = 4
_PAUSE_NOTICE_S = 5
_STATEMENTS_S = 0.02


def check(outcome):
    for rule in RULES:
        for problem in rule(outcome, outcome.plan.load):
            kernel.fail(rule.__name__, problem)


def _longest_handler_s(load):
    return 1.5 * max(load.work_s, load.retry_s if load.parked else 0)


def backlog_stays_in_the_broker(outcome, load):
    # Beyond the limit: those that run, one request, and a keep-alive's message.
    limit = _MAX_WAITING + 3 * load.concurrency + 1
    for sample in outcome.samples:
        sent = sum(one.at is None or one.at < sample.at for one in outcome.plan.events)
        if (held := sent - sample.backlog - sample.finished) > limit:
            yield f"{held} messages were held at {sample.at:.0f} s"


def broker_is_kept_alive(outcome, load):
    # Without concurrency, the handler runs in the loop.
    limit_s = 1 + (_longest_handler_s(load) if load.concurrency == 1 else 0)
    if outcome.longest_silence_s > limit_s:
        yield f"the broker heard nothing for {outcome.longest_silence_s:.1f} s"


def _stalled_at(outcome, load, *, is_retry):
    return [
        call.began
        for call in outcome.calls
        if (call.event.id, call.is_retry) == (STALLED, is_retry)
        and call.began < load.stall_s
    ]


def backoff_grows(outcome, load):
    if outcome.plan.faults:  # they cause a new copy, tries that we miss, or long waits
        return
    times = _stalled_at(outcome, load, is_retry=False)
    for number, (earlier, later) in enumerate(pairwise(times)):
        wait_s = min(2**number, _MAX_BACKOFF_S)
        if not wait_s / 2 <= later - earlier <= wait_s + 1 + _longest_handler_s(load):
            yield f"wait {number + 1} took {later - earlier:.1f} s"


def retry_pauses_after_a_transient_error(outcome, load):
    for earlier, later in pairwise(_stalled_at(outcome, load, is_retry=True)):
        if later - earlier < _RETRY_PAUSE_S:
            yield f"a retry followed a transient error after {later - earlier:.1f} s"


def lasting_stall_shows(outcome, load):
    # The stall begins anew after a pause, and after a rebalance. The new copy of the
    # message gets its first try only once an outage is over.
    faults = outcome.plan.faults if load.rebalances or load.pause_s else []
    began = max((fault.at + fault.seconds for fault in faults), default=0)
    since = began + _STALL_SHOWS_AFTER_S + 5 + _longest_handler_s(load)
    for sample in outcome.samples:
        if since < sample.at < load.stall_s and sample.state != "waiting":
            yield f"the state was {sample.state} after a stall of {sample.at:.0f} s"


def retries_leave_workers_for_new_messages(outcome, load):
    # Otherwise there are times at which nothing new arrives.
    if load.per_s or load.concurrency == 1 or load.rebalances or load.pause_s:
        return
    if any(sample.state == "paused" for sample in outcome.samples):
        return
    until = max((one.at for one in outcome.samples if one.backlog), default=0)
    # Before the first new message, the instance has no partition yet.
    since = min(call.began for call in outcome.calls if not call.is_retry)
    retries = [call for call in outcome.calls if call.is_retry]
    for call in retries:
        running = sum(one.began <= call.began < one.ended for one in retries)
        if since < call.began < until and 2 * running > load.concurrency:
            yield f"{running} retries ran at {call.began:.0f} s, beside a backlog"


def no_handler_starts_in_a_pause(outcome, _load):
    for stored_at, ends_at in outcome.pauses:
        since = stored_at + _PAUSE_NOTICE_S + _STATEMENTS_S if stored_at > 0 else 0
        for call in outcome.calls:
            if since <= call.began < ends_at - _STATEMENTS_S:
                yield f"{call.event.id} was tried at {call.began:.1f} s"


RULES = (
    backlog_stays_in_the_broker,
    broker_is_kept_alive,
    backoff_grows,
    retry_pauses_after_a_transient_error,
    lasting_stall_shows,
    retries_leave_workers_for_new_messages,
    no_handler_starts_in_a_pause,
)
