"""Every acknowledged event is applied once or listed as parked, in order per key."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count

import psycopg
import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)

from tests.services.stored_batches import retry_in_batches
from walferry import Inbox, Message

pytestmark = pytest.mark.postgres

KEYS = "ab"
keys = st.sampled_from(KEYS)
consumers = st.sampled_from([0, 1])
faults = st.sampled_from([None, "raise", "swallow", "disconnect"])


def event(key, number):
    headers = (("id", f"{key}{number}".encode()),)
    return Message(value=b"%d" % number, ordered_by=key, headers=headers)


def handle(fault, connection, message):
    row = message.ordered_by, message.json()
    connection.execute("INSERT INTO effect VALUES (%s, %s)", row)
    if fault == "raise":
        raise ZeroDivisionError
    if fault == "swallow":
        with suppress(psycopg.DataError):
            connection.execute("SELECT 1 / 0")
    if fault == "disconnect":
        connection.execute("SELECT pg_terminate_backend(pg_backend_pid())")


class Consumers(RuleBasedStateMachine):
    """Two consumers and a broker that redelivers what is not acknowledged."""

    def __init__(self, dsn, observer):
        super().__init__()
        self.dsn, self.observer, self.connections = dsn, observer, {}
        self.acknowledged = dict.fromkeys(KEYS, 0)
        self.expired = dict.fromkeys(KEYS, 0)
        observer.execute("TRUNCATE effect, walferry_inbox, walferry_inbox_failed")

    def teardown(self):
        for connection in self.connections.values():
            connection.close()

    def connection(self, who):
        if who not in self.connections or self.connections[who].closed:
            self.connections[who] = psycopg.connect(self.dsn)
        return self.connections[who]

    def process(self, who, key, number, fault):
        """Return whether the consumer survived to acknowledge."""
        connection, handler = self.connection(who), partial(handle, fault)
        try:
            self.inbox.process(connection, event(key, number), handler, retry_delay_s=0)
        except psycopg.OperationalError:
            assert fault == "disconnect"
            return False
        return True

    @initialize(attempts=st.integers(1, 3))
    def configure(self, attempts):
        self.inbox = Inbox("billing", attempts=attempts)

    @rule(who=consumers, key=keys, fault=faults, loses_ack=st.booleans())
    def deliver(self, who, key, fault, loses_ack):
        if self.process(who, key, self.acknowledged[key], fault) and not loses_ack:
            self.acknowledged[key] += 1

    @rule(who=consumers, key=keys)
    def fail_before_take(self, who, key):
        message = event(key, self.acknowledged[key])
        self.acknowledged[key] += self.inbox.failed(self.connection(who), message, "no")

    @rule(who=consumers, key=keys, size=st.integers(1, 3))
    def deliver_batch(self, who, key, size):
        batch = [event(key, self.acknowledged[key] + n) for n in range(size)]
        connection = self.connection(who)
        with connection.transaction():
            for message in self.inbox.take_all(connection, batch):
                handle(None, connection, message)
        self.acknowledged[key] += size

    @rule(who=consumers, key=keys, back=st.integers(1, 4), fault=faults)
    def redeliver(self, who, key, back, fault):
        if (number := self.acknowledged[key] - back) >= self.expired[key]:
            self.process(who, key, number, fault)

    @rule(key=keys, fault=faults, other_retries=st.booleans())
    def race(self, key, fault, other_retries):
        number = self.acknowledged[key]
        with ThreadPoolExecutor() as threads:
            first = threads.submit(self.process, 0, key, number, None)
            if other_retries:
                self.retry(1, fault)
            else:
                self.process(1, key, number, fault)
        self.acknowledged[key] += first.result()

    @rule(who=consumers, fault=faults)
    def retry(self, who, fault):
        try:
            self.inbox.retry_parked(self.connection(who), partial(handle, fault))
        except psycopg.OperationalError:
            assert fault == "disconnect"

    @rule(
        key=keys, size=st.integers(2, 6), fault=faults, at=st.integers(0, 6), other=keys
    )
    def store_and_retry_in_batches(self, key, size, fault, at, other):
        """The handler's call number ``at`` fails, while another consumer delivers."""
        self.deliver(0, key, "raise", loses_ack=False)
        self.deliver_batch(0, key, size)
        self.observer.execute("UPDATE walferry_inbox_failed SET failed_at = 'epoch'")
        calls = count()

        def handler(connection, message):
            handle(fault if next(calls) == at else None, connection, message)

        with ThreadPoolExecutor() as threads:
            rival = threads.submit(self.deliver, 1, other, None, loses_ack=False)
            try:
                retry_in_batches(self.inbox, self.connection(0), handler, size)
            except psycopg.OperationalError:
                assert fault == "disconnect"
        rival.result()

    @rule()
    def drain(self):
        self.retry(0, None)
        assert self.inbox.parked(self.observer) == []

    @rule()
    def prune(self):
        """The broker's retention has passed for all acknowledged events."""
        self.expired = dict(self.acknowledged)
        waiting = [f"{key}{number}" for key, number in self.expired.items()]
        self.observer.execute(
            "UPDATE walferry_inbox SET taken_at = 'epoch' WHERE event_id <> ALL (%s)",
            [waiting],
        )
        self.observer.execute("UPDATE walferry_inbox_failed SET failed_at = 'epoch'")
        self.inbox.prune(self.observer, keep=timedelta(days=1))

    @invariant()
    def applied_once_or_parked_in_order(self):
        applied = self.observer.execute(
            "SELECT key, n FROM effect ORDER BY at"
        ).fetchall()
        parked = [(m.ordered_by, m.json()) for m in self.inbox.parked(self.observer)]
        # A consumer that loses a race may park what the other one applies.
        known = applied + [one for one in parked if one not in applied]
        for key, sent in self.acknowledged.items():
            numbers = [number for own, number in known if own == key]
            assert numbers in ([*range(sent)], [*range(sent + 1)])


@pytest.mark.parametrize(
    "runs", [40, pytest.param(600, marks=[pytest.mark.slow, pytest.mark.timeout(1800)])]
)
def test_no_acknowledged_event_is_lost_duplicated_or_reordered(database, runs, caplog):
    caplog.set_level("CRITICAL", "walferry.inbox")
    limits = settings(
        max_examples=runs,
        stateful_step_count=25,
        deadline=None,
        derandomize=True,
        suppress_health_check=list(HealthCheck),
    )
    with psycopg.connect(database.dsn, autocommit=True) as observer:
        observer.execute("CREATE TABLE effect (key text, n int, at serial)")
        run_state_machine_as_test(
            lambda: Consumers(database.dsn, observer), settings=limits
        )


def test_pruning_does_not_revive_an_event_that_was_both_applied_and_parked(database):
    inbox = Inbox("billing", attempts=1)
    with psycopg.connect(database.dsn, autocommit=True) as loser:
        with psycopg.connect(database.dsn) as winner:
            assert inbox.take(winner, "a")
            assert inbox.failed(loser, "a", "no")
        loser.execute("UPDATE walferry_inbox SET taken_at = 'epoch'")

        assert inbox.prune(loser) == 1

        assert inbox.parked(loser) == []
