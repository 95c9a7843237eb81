"""Plays a plan: starts all parts, waits until they come to rest, and judges the end."""

import random
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

from tests.simulation.consumer import timing
from tests.simulation.consumer.brokers.base import GROUP
from tests.simulation.consumer.brokers.kafka import Kafka
from tests.simulation.consumer.brokers.nats import Nats
from tests.simulation.consumer.brokers.redis import Redis
from tests.simulation.consumer.driver import Pool, Primary
from tests.simulation.consumer.faults import Faults
from tests.simulation.consumer.kernel import kernel
from tests.simulation.consumer.operating import Operator
from tests.simulation.consumer.outcome import Outcome, Sample
from tests.simulation.consumer.rules import Ledger
from tests.simulation.consumer.service import Service
from walferry import Inbox
from walferry.inbox.message import published_message

_BROKERS = {"kafka": Kafka, "nats": Nats, "redis": Redis}
_PATIENCE_S = 150
# An instance needs a few seconds to notice a loss.
_REST_AFTER_LOSS_S = 3
_LIMITS = (
    "loop.applying.MAX_WAITING",
    "loop.backpressure.MAX_WAITING",
    "loop.backpressure._MAX_FAILED",
    "loop.backpressure._MAX_FAILED_IN_QUEUE",
    "loop.continuity._REMEMBERED",
    "loop.scheduler.MAX_WAITING",
    "loop.upkeep._QUEUE_LENGTH",
    "brokers.queues.redis._MIN_COUNT",
)


def play(plan, postgres):
    """Return the ``Outcome``. The trace stays in the kernel."""
    random.seed(plan.seed)  # for the product's jitter
    postgres.clear()
    history = History(plan, primary := Primary(postgres))
    with ExitStack() as stack:
        stack.callback(primary.end_sessions)
        for name in _LIMITS if plan.has_low_limits else ():
            stack.enter_context(patch(f"walferry.inbox.{name}", 2))
        kernel.run(plan, history.run)
    return history.outcome()


class History:
    """Its ``run()`` is the kernel's main task."""

    def __init__(self, plan, primary):
        self._plan, self._primary, self._samples = plan, primary, []

    def run(self):
        plan, primary = self._plan, self._primary
        self._ledger = ledger = Ledger(primary)
        primary.on_commit = ledger.check_commit
        self._broker = broker = _BROKERS[plan.broker](ledger.check_acknowledgement)
        self._service = service = Service(primary, broker, ledger)
        self._operator = operator = Operator(primary, broker, ledger, service)
        faults = Faults(primary, broker, ledger, service, operator)

        self._prepare_database()
        tasks = [kernel.spawn(partial(faults.strike, one)) for one in plan.faults]
        tasks.append(kernel.spawn(self._produce))
        kernel.sleep_until(0)
        for options in plan.instances:
            service.add_instance(options)
        while not all(task.dead for task in tasks):
            self._watch_for_a_second()

        kernel.late_share = 0
        if any(event.type == "Held" for event in plan.events):
            service.deploy_missing_handler()
        self._await_rest()
        if plan.load:
            timing.check(self.outcome())

    def outcome(self):
        return Outcome(
            plan=self._plan,
            violation=kernel.violation,
            calls=self._ledger.calls,
            samples=self._samples,
            pauses=self._operator.pauses,
            longest_silence_s=getattr(self._broker, "longest_silence_s", 0),
        )

    def _prepare_database(self):
        """The commands refuse a consumer without ids, so it has one from the start."""
        inbox, pool = Inbox(GROUP, attempts=1, park_key=False), Pool(self._primary)
        with pool.begin() as connection:
            inbox.take(connection, "z000")
        for event in self._plan.events:
            if event.at is None:
                headers = {"id": event.id, "type": event.type}
                message = published_message(event.topic, event.key, b"{}", headers)
                inbox.failed(pool, message, ValueError("an earlier release"))
        kernel.trace.clear()

    def _produce(self):
        for event in self._plan.events:
            if event.at is not None:
                kernel.sleep_until(event.at)
                self._broker.send(event.record())

    def _watch_for_a_second(self):
        """Take a sample, and call the operator if the consumer waits."""
        kernel.sleep(1)
        ledger, operator = self._ledger, self._operator
        sources = next(iter(self._service.instances.values())).inbox.status().sources
        finished = ledger.applied | ledger.stored().keys()
        state = sources[0].state if sources else None
        backlog = self._broker.backlog()
        self._samples.append(Sample(kernel.now, state, backlog, len(finished)))
        if loss := operator.recorded_loss():
            if not ledger.has_lost_commits:
                kernel.fail("waits without a loss", str(loss))
            if not operator.is_repairing:
                kernel.spawn(operator.repair)

    def _await_rest(self):
        """Return once all is applied and acknowledged. Fail if progress ends before."""
        ledger, operator = self._ledger, self._operator
        needs_retries = self._plan.has_trouble("permanent", "kills")
        applied, progress_at, busy_at = 0, kernel.now, kernel.now
        while kernel.now <= busy_at + _REST_AFTER_LOSS_S * ledger.has_lost_commits:
            self._watch_for_a_second()
            missing, stored = ledger.missing(), ledger.stored()
            is_drained = self._broker.is_drained()
            is_waiting = operator.is_repairing or operator.recorded_loss()
            if missing or stored or is_waiting or not is_drained:
                busy_at = kernel.now
            if len(ledger.applied) != applied:
                applied, progress_at = len(ledger.applied), kernel.now
            if kernel.now > progress_at + _PATIENCE_S:
                rule = "never applied" if missing else "never comes to rest"
                kernel.fail(rule, missing, "stored:", stored, self._reasons())
            if needs_retries and any(stored.values()) and len(self._samples) % 3 == 0:
                kernel.spawn(operator.retry)

    def _reasons(self):
        statuses = [one.inbox.status() for one in self._service.instances.values()]
        return [(status.state, status.error) for status in statuses]
