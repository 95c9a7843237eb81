"""The promises about effects, which are checked as a history is played.

The ledger hears of each commit at the moment that Postgres makes it. So it knows which
effects exist, even if the instance never gets the reply.
"""

from collections import defaultdict
from typing import NamedTuple

from tests.simulation.consumer.kernel import kernel
from tests.simulation.consumer.outcome import Call

_WAIT_FOR_OTHERS_S = 4


class _Backup(NamedTuple):
    tables: tuple
    applied: set[str]
    discarded: set[str]


class Ledger:
    """What has become of each event, by its id.

    Attributes:
        wanted: the events that must be applied in the end, unless they are excused.
        excused: those that the operator has given up, or has tried to.
        discarded: those that a command has reported as discarded.
        lost: those that were applied or stored when a failover lost commits.
        has_lost_commits: whether that failover has changed any row.

    """

    def __init__(self, primary):
        self._primary, self._first_call_at = primary, {}
        self.calls, self.applied, self.has_lost_commits = [], set(), False
        self.excused, self.discarded, self.lost = set(), set(), set()
        events = [one for one in kernel.plan.events if kernel.plan.wants(one)]
        self.wanted, self._ids_by_key = {one.id for one in events}, defaultdict(list)
        for event in events:
            self._ids_by_key[event.key].append(event.id)

    def stored(self):
        """Return the ids of the stored events, each with whether it is parked."""
        query = "SELECT event_id, is_parked FROM walferry_inbox_failed ORDER BY 1"
        return dict(self._primary.postgres.ask(query))

    def missing(self):
        return sorted(self.wanted - self.applied - self.excused)

    def begin_call(self, connection, event, *, is_retry):
        """Add a handler's effect to its transaction."""
        if event.id not in self.wanted:
            kernel.fail("a handler gets an event that it should not", event.id)
        instance = connection.process.name
        overtaken = self._overtaken_by(event, connection.effects)
        call = Call(event, instance, is_retry, overtaken, kernel.now)
        if not connection.is_broken:
            self._require_key_alone(connection, call)
        self._first_call_at.setdefault(instance, kernel.now)
        self.calls.append(call)
        connection.effects.append(call)
        return call

    def _require_key_alone(self, connection, new):
        # A handler whose connection is broken may still run, but can have no effect.
        calls = [
            call
            for other in self._primary.connections
            if other is not connection and not other.is_broken
            for call in other.effects
        ]
        # An event whose loss was accepted has no place in its key's order any more. An
        # instance that still has it in memory can apply it beside a later one.
        given_up = self.excused & self.lost
        for call in calls:
            ids = call.event.id, new.event.id
            is_rival = call.event.key == new.event.key and given_up.isdisjoint(ids)
            if is_rival and not any(map(self._is_parked_by_another, (call, new))):
                kernel.fail("two handlers of a key", *ids)

    def _is_parked_by_another(self, call):
        """The manual's exception for ``park_key=False``.

        Two instances have received an event. One parks it and goes on with its key,
        while the other's first try still runs, or still waits for the event's id.
        """
        is_exempt = not (kernel.plan.park_key or call.is_retry)
        return is_exempt and self.stored().get(call.event.id)

    def _overtaken_by(self, event, batch):
        ids = self._ids_by_key[event.key]
        earlier = {*ids[: ids.index(event.id)]} if event.id in ids else set()
        earlier -= self.applied | self.excused | {call.event.id for call in batch}
        if earlier and not kernel.plan.park_key:
            earlier -= {name for name, is_parked in self.stored().items() if is_parked}
        return sorted(earlier)

    def check_commit(self, effects):
        for call in effects:
            name = call.event.id
            if name in self.applied:
                kernel.fail("applied twice", name)
            if name in self.discarded:
                kernel.fail("applied although discarded", name)
            if call.overtaken:
                kernel.fail("out of order", name, "before", call.overtaken)
            if self._is_too_soon_after_failover(call):
                kernel.fail("leaves the other instances no time to report a loss", name)
            self.applied.add(name)

    def _is_too_soon_after_failover(self, call):
        """Except on Kafka, only the instance whose commits are lost can tell."""
        primary = self._primary
        knew_old_server = self._first_call_at[call.instance] < primary.started_at
        is_soon = call.began < primary.down_until + _WAIT_FOR_OTHERS_S
        return kernel.plan.broker != "kafka" and knew_old_server and is_soon

    def check_acknowledgement(self, event):
        name = event.id
        kernel.note("acknowledges", name)
        is_settled = any(name in one for one in (self.applied, self.excused, self.lost))
        if name in self.wanted and not is_settled and name not in self.stored():
            kernel.fail("acknowledged before its commit", name)

    def note_discarded(self, ids):
        if applied := self.applied & ids:
            kernel.fail("applied although discarded", *sorted(applied))
        self.discarded |= ids

    def back_up(self):
        tables = self._primary.postgres.back_up()
        return _Backup(tables, self.applied.copy(), self.discarded.copy())

    def restore(self, backup):
        """Return to a backup, together with the database."""
        postgres = self._primary.postgres
        self.has_lost_commits = postgres.back_up() != backup.tables
        self.lost = (self.applied - backup.applied) | self.stored().keys()
        kernel.note("the failover loses", sorted(self.applied - backup.applied))
        self.applied, self.discarded = backup.applied, backup.discarded
        postgres.restore(backup.tables)
