"""The plan that each seed stands for.

Most are short, with a few events within three seconds, because races need faults and
events to meet. For the same reason, a seed enables only some kinds of trouble.

A plan stays within what the manual promises, so that the rules need not excuse it.
"""

from dataclasses import replace
from random import Random

from tests.simulation.consumer.loads import load_of
from tests.simulation.consumer.plan import Event, Fault, Plan, Step

_LOAD_EVERY = 40
_FIRST_AT, _LAST_AT = 0.5, 3
# NATS stores its first label only after a second or two.
_NATS_DELAY_S = 2
_MODES = ({}, {"concurrency": 2}, {"concurrency": 4}, {"batch_size": 3})
_TROUBLES = ("permanent", "transient", "kills", "slow", "Ignored", "Held")
_FAULTS = (
    *("failover", "cut", "no_database"),
    *("crash", "restart", "freeze", "join", "join"),
    *("no_broker", "rebalance", "resend"),
    *("retry", "pause", "discard_stored", "discard_list", "rename"),
)
# A failover is most dangerous between two transactions that belong together.
_BETWEEN_TRANSACTIONS = (Step.COMMITTED, Step.FAILURE, Step.RETRY, Step.RETRY_FAILURE)
_STEPS_OF_A_LOSS = (*Step, None, *_BETWEEN_TRANSACTIONS * 2)


class _Chance(Random):
    def pick(self, *choices):
        return self.choice(choices)

    def happens(self, share):
        return self.random() < share

    def some(self, choices, share):
        return [one for one in choices if self.happens(share)]


def plan_of(seed):
    if seed % _LOAD_EVERY == _LOAD_EVERY - 1:
        return load_of(seed).plan()
    chance = _Chance(seed)
    plan = _setup(seed, chance)
    plan = replace(plan, events=_events(plan, chance), faults=_faults(plan, chance))
    return _within_the_promise(plan) if plan.has_fault("loss") else plan


def _setup(seed, chance):
    broker = chance.pick("kafka", "kafka", "nats", "redis", "redis")
    is_async = broker == "nats" or chance.happens(0.3)
    delay = {"retry_delay_s": 0.3} if chance.happens(0.9) else {}
    count = chance.pick(1, 1, 1, 2, 2, 3)
    return Plan(
        seed=seed,
        broker=broker,
        instances=tuple(chance.choice(_MODES) | delay for _ in range(count)),
        inbox=frozendict(attempts=chance.pick(1, 2, 3), park_key=chance.happens(0.7)),
        since=_start_of(broker) + chance.pick(1, 2) if chance.happens(0.15) else None,
        is_async=is_async,
        has_low_limits=chance.happens(0.3),
        partitions=chance.pick(1, 2, 3),
        is_cooperative=not is_async and chance.happens(0.4),
        latency_s=chance.pick(0.0005, 0.003, 0.02),
        late_share=chance.pick(0, 0.005, 0.03),
        is_pool_checked=chance.happens(0.7),
        pool_wait_s=chance.pick(0, 3, 3, 3),
        reconnect_s=chance.pick(0.05, 1),
        operator_s=chance.pick(0.2, 1, 3),
        accepts_loss=chance.happens(0.25),
    )


def _start_of(broker):
    return _NATS_DELAY_S if broker == "nats" else 0


def _time(plan, chance, last_at=_LAST_AT):
    return _start_of(plan.broker) + chance.uniform(_FIRST_AT, last_at)


def _events(plan, chance):
    """An id such as ``b003`` has the event's key, and its number in the history."""
    keys, has_two_topics = "abcde"[: chance.pick(1, 2, 3, 5)], chance.happens(0.3)
    troubles = chance.some(["fails"], 0.8) * 2 + chance.some(_TROUBLES, 0.25)
    share, work_s = chance.pick(0.2, 0.4), chance.pick(0, 0.02, 0.2)
    times = sorted(_time(plan, chance) for _ in range(chance.pick(5, 8, 8, 14)))
    events = []
    for number, at in enumerate(times):
        key = chance.choice(keys)
        event = Event(id=f"{key}{number:03}", key=key, at=at, work_s=work_s)
        if has_two_topics and plan.broker == "kafka" and key in "bd":
            event = replace(event, topic="refunds")
        if troubles and chance.happens(share):
            event = _with_trouble(event, chance.choice(troubles), chance)
        events.append(event)
    return tuple(events)


def _with_trouble(event, trouble, chance):
    match trouble:
        case "Ignored" | "Held":
            return replace(event, type=trouble)
        case "slow":
            return replace(event, work_s=chance.pick(0.5, 2))
        case "kills":  # a stored event is parked after its fourth death
            return replace(event, troubles=("fails", *["kills"] * chance.pick(1, 1, 4)))
    return replace(event, troubles=(trouble,) * chance.pick(1, 2, 2, 3))


def _faults(plan, chance):
    def fault(kind, steps, lags_s, last_at=_LAST_AT):
        seconds = chance.pick(0.01, 0.01, 0.4, 1.5, 3)
        step, lag_s = chance.choice(steps), chance.choice(lags_s)
        return Fault(kind, _time(plan, chance, last_at), seconds, step, lag_s)

    kinds = chance.some(_FAULTS, 0.2)
    chosen = chance.choices(kinds, k=chance.pick(0, 1, 2, 4, 6)) if kinds else []
    faults = [fault(kind, (*Step, None), (0, 0, 0, 0.5, 3)) for kind in chosen]
    if chance.happens(0.6):
        # Early, so that there are events to lose, and later ones to overtake them.
        lags_s = (0, 0, 0.5, 3, 7)
        faults.append(fault("loss", _STEPS_OF_A_LOSS, lags_s, last_at=1.5))
    return tuple(faults)


def _without(plan, *kinds):
    return replace(
        plan, faults=tuple(one for one in plan.faults if one.kind not in kinds)
    )


def _within_the_promise(plan):
    """Leave out what may hide a loss, according to the manual's page on limits."""
    # The bookmarks stay with the old name.
    plan = _without(plan, "rename")
    if plan.broker != "redis":
        return plan
    # Without bookmarks, only the instance whose commits are lost can tell, so it must
    # live.
    events = [
        event
        for event in plan.events
        if event.type != "Held" and "kills" not in event.troubles
    ]
    plan = _without(replace(plan, events=tuple(events)), "crash", "restart")
    if plan.has_fault("join"):
        return _quick_to_report(_joining_in_the_outage(plan))
    return _quick_to_report(plan) if len(plan.instances) > 1 else plan


def _joining_in_the_outage(plan):
    """An instance waits for the others only if it starts well before the database."""
    *others, loss = _without(plan, "join").faults
    joining = Fault("join_in_outage", loss.at)
    return replace(plan, faults=(*others, joining, replace(loss, seconds=2.5)))


def _quick_to_report(plan):
    """The other instances wait only four seconds for the report of a loss."""
    plan = _without(plan, "failover", "cut", "no_database", "freeze")
    return replace(
        plan,
        late_share=0,
        is_pool_checked=True,
        events=tuple(replace(one, work_s=min(one.work_s, 0.02)) for one in plan.events),
        faults=tuple(replace(one, lag_s=0) for one in plan.faults),
    )
