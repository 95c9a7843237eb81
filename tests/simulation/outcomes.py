"""What a sender must achieve, whatever its rules."""

from tests.simulation.run import NETWORK_S


def capacity(run):
    """Return the events per second that the receiver, keys and connections allow."""
    scenario = run.scenario
    # Retry-After has whole seconds, so it idles a key for longer than necessary.
    keys = scenario.keys - run.asked_s / max(run.arrived.values())
    parallel = min(keys, run.concurrency) / (scenario.work_s + NETWORK_S)
    return min(scenario.limiter.capacity(scenario.work_s), parallel)


def utilization(run):
    return len(run.arrived) / max(run.arrived.values()) / capacity(run)


def refused_share(run):
    """Return the share of refused requests, once half of the events have arrived."""
    settled_at = sorted(run.arrived.values())[len(run.arrived) // 2]
    refused = [is_refused for at, is_refused in run.requests if at >= settled_at]
    return sum(refused) / len(refused)


def violations(run):
    """Yield a line for each outcome that a run has missed."""
    scenario, rejected = run.scenario, set(run.rejected)
    # A tenant that keeps getting 500 while others succeed looks exactly like poison.
    is_like_poison = scenario.fault == "tenant" and scenario.fault_status == 500
    invalid = run.failing if scenario.fault == "poison" or is_like_poison else set()
    if valid := rejected - invalid:
        yield f"rejected {len(valid)} valid events"
    if left := set(range(scenario.events)) - rejected - set(run.arrived):
        yield f"left {len(left)} events waiting"
        return
    target = 0.5 if scenario.limiter.counts_refusals else 0.7
    match scenario.fault:
        case "":
            if (used := utilization(run)) < target:
                yield f"used {used:.0%} of the capacity"
            if (refused := refused_share(run)) > 0.2:
                yield f"refused {refused:.0%} of the requests"
        case "outage" | "deploy":
            yield from _after_fault(run, target)
        case "flaky" | "tenant" | "route":
            yield from _during_fault(run)


def _after_fault(run, target):
    ended_at = run.fault_ends_at
    if later := [at - ended_at for at in run.arrived.values() if at > ended_at]:
        if min(later) > 60:
            yield f"resumed after {min(later):.0f} s"
        if max(later) > (due_s := 120 + len(later) / capacity(run) / target):
            yield f"caught up after {max(later):.0f} s instead of {due_s:.0f} s"


def _during_fault(run):
    """The others get a quarter of the capacity that the failing requests leave."""
    scenario = run.scenario
    others = sorted(
        at
        for n, at in run.arrived.items()
        if n not in run.failing and n < scenario.events
    )
    rate = capacity(run) * (1 - (0.25 if scenario.fault == "route" else scenario.share))
    if scenario.fault == "flaky" and scenario.keys < scenario.events:
        return  # each key's own backoff sets the speed
    took_s = others[int(0.95 * len(others))]
    served = sum(at <= took_s for at in run.arrived.values())  # with the new events
    if took_s > (due_s := 60 + served / (rate / 4)):
        yield f"served the others in {took_s:.0f} s instead of {due_s:.0f} s"
