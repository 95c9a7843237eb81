"""What goes wrong. Each kind of fault is a method of ``Faults``."""

from functools import partial

from tests.simulation.consumer.brokers.base import SESSION_S
from tests.simulation.consumer.kernel import kernel

_AIM_S = 3
_OUTAGE_S = 10
_BOOKMARKS_S = 20


class Faults:
    """A fault first *aims*: it waits for its step, and so finds its victim."""

    def __init__(self, primary, broker, ledger, service, operator):
        self._primary, self._broker, self._ledger = primary, broker, ledger
        self._service, self._operator = service, operator
        self._chance = kernel.world.chance

    def strike(self, fault):
        """Return once the fault is over."""
        kernel.sleep_until(fault.at)
        getattr(self, fault.kind)(fault)
        kernel.sleep(fault.seconds)

    def _aim(self, fault):
        """Return the instance that takes the fault's step, or else any."""
        caught = fault.step and kernel.catch(fault.step, fault.lag_s, _AIM_S)
        instances = [*self._service.instances.values()]
        victim = caught or (
            self._chance.choice(instances) if instances else kernel.world
        )
        kernel.note("FAULT:", fault.kind, "at", caught and fault.step, victim.name)
        return victim

    # The database.

    def failover(self, fault):
        """A restart, or a failover to a standby that has every commit."""
        self._aim(fault)
        self._primary.fail_over(fault.seconds)

    def loss(self, fault):
        """The standby stops following at the fault's time, and is later promoted."""
        # A backup without the bookmarks cannot show that it is behind.
        until = kernel.now + _BOOKMARKS_S
        while not self._broker.is_bookmarked(self._primary.postgres):
            if kernel.now > until:
                return
            kernel.sleep(0.25)
        kernel.note("FAULT: the standby stops following")
        backup = self._ledger.back_up()
        kernel.sleep(self._chance.choice([0, 0.05, 0.3, 0.6, 1.2]))
        self.failover(fault)
        self._ledger.restore(backup)

    def cut(self, fault):
        """An instance loses its connections. Postgres may notice that only later."""
        self._cut_off(self._aim(fault), fault)

    def no_database(self, fault):
        victim = self._aim(fault)
        victim.no_database_until = kernel.now + fault.seconds
        self._cut_off(victim, fault)

    def _cut_off(self, victim, fault):
        for connection in self._primary.connections:
            if connection.process is victim:
                connection.cut(self._chance.choice([0, min(fault.seconds, 3)]))

    # The instances.

    def crash(self, fault):
        if not (victim := self._aim(fault)).is_dead:
            victim.down_s = fault.seconds
            self._service.crash(victim)

    def restart(self, fault):
        """A stop by the ``stop`` event, or by a cancellation."""
        if (victim := self._aim(fault)).is_dead or victim.is_misnamed:
            return
        victim.down_s = fault.seconds
        if victim.cancel and self._chance.random() < 0.5:
            victim.cancel()
        else:
            victim.stop.set()

    def freeze(self, fault):
        victim = self._aim(fault)
        victim.frozen_until = kernel.now + fault.seconds
        self._evict_later(victim, fault)

    def join(self, fault):
        """A further instance starts."""
        self._aim(fault)
        self._service.add_instance(self._chance.choice(kernel.plan.instances))

    def join_in_outage(self, _fault):
        """A further instance starts just as the database goes down."""
        primary = self._primary
        if kernel.wait(primary.failed_over, lambda: primary.started_at > 0, _OUTAGE_S):
            self._service.add_instance(self._chance.choice(kernel.plan.instances))

    # The broker.

    def no_broker(self, fault):
        victim = self._aim(fault)
        victim.no_broker_until = kernel.now + fault.seconds
        self._evict_later(victim, fault)

    def _evict_later(self, victim, fault):
        if fault.seconds > SESSION_S:
            kernel.spawn(partial(self._broker.evict, victim), after_s=SESSION_S)

    def rebalance(self, fault):
        self._aim(fault)
        self._broker.rebalance()

    def resend(self, fault):
        """The relay sends its last events again, as after a crash or in a replay."""
        self._aim(fault)
        sent = [event for event in kernel.plan.events if event.at < kernel.now]
        is_replay = self._chance.random() < 0.5
        for event in sent[-self._chance.randint(1, 6) :]:
            self._broker.send(event.record(is_replay=is_replay))

    # The operator.

    def retry(self, fault):
        self._aim(fault)
        self._operator.retry()

    def pause(self, fault):
        self._aim(fault)
        self._operator.pause(fault.seconds)

    def discard_stored(self, fault):
        self._aim(fault)
        if stored := [*self._ledger.stored()]:
            self._operator.discard_stored(self._chance.choice(stored))

    def discard_list(self, fault):
        """It names any events, whether applied, stored, running or yet to come."""
        self._aim(fault)
        events = self._chance.choices(kernel.plan.events, k=3)
        self._operator.discard_list([event.id for event in events])

    def rename(self, fault):
        self._aim(fault)
        self._operator.rename()
