"""Kafka's topics, and one group with the classic protocol.

In a rebalance, each member joins again at its next heartbeat. Once all have, each is
given its partitions, in a new generation. An eager member gives up all partitions
before it joins. A cooperative one keeps them, gives up those that it is not given
again, and then starts a second rebalance, in which they get their new owner.
"""

from math import inf
from typing import NamedTuple
from zlib import crc32

from tests.simulation.consumer.brokers.base import Broker
from tests.simulation.consumer.brokers.kafka_clients import Aiokafka, Confluent
from tests.simulation.consumer.kernel import kernel

_HEARTBEAT_S = 1.5


class Commit(NamedTuple):
    offset: int
    metadata: str = ""


class Kafka(Broker):
    """A partition is a pair of its topic and its number.

    Attributes:
        logs: each partition's records.
        commits: the group's, by partition.
        longest_silence_s: the most time between two polls of one member.

    """

    def __init__(self, on_acknowledged):
        super().__init__(on_acknowledged)
        numbers = range(kernel.plan.partitions)
        self.logs = {(name, one): [] for name in kernel.plan.topics for one in numbers}
        self.commits, self.members, self.generation = {}, [], 0
        self.is_rebalancing, self.longest_silence_s = False, 0

    def source(self):
        return Aiokafka(self) if kernel.plan.is_async else Confluent(self)

    def send(self, record):
        event = record.event
        number = crc32(event.key.encode()) % kernel.plan.partitions
        self.logs[event.topic, number].append(record)
        self.changed.notify()

    def committed_offset(self, partition):
        return self.commits.get(partition, Commit(0)).offset

    def backlog(self):
        positions = {one: self.committed_offset(one) for one in self.logs}
        for member in self.members:
            positions |= member.known_positions()
        return sum(len(log) - positions[one] for one, log in self.logs.items())

    def is_drained(self):
        logs = self.logs.items()
        return all(self.committed_offset(one) == len(log) for one, log in logs)

    def rewind(self):
        self.commits = dict.fromkeys(self.logs, Commit(0))

    def is_bookmarked(self, postgres):
        return len(postgres.ask("TABLE walferry_inbox_offsets")) == len(self.logs)

    def commit(self, member, offsets):
        """Return whether it is valid. Kafka checks the generation, not the owner."""
        is_valid = member in self.members and member.generation == self.generation
        kernel.note(
            "commits" if is_valid else "may not commit", sorted(offsets.items())
        )
        for partition, (offset, metadata) in offsets.items() if is_valid else ():
            for event, _ in self.logs[partition][
                self.committed_offset(partition) : offset
            ]:
                self.on_acknowledged(event)
            self.commits[partition] = Commit(offset, metadata)
        return is_valid

    def expects_join(self, member):
        """Return whether a member's heartbeat has told it to join."""
        is_due = self.is_rebalancing and not member.has_joined
        return (is_due or member not in self.members) and kernel.now >= member.learns_at

    def join(self, member):
        if member not in self.members:
            self.members.append(member)
        self.rebalance()
        member.has_joined = True

    def evict(self, process):
        for member in [one for one in self.members if one.process is process]:
            self.members.remove(member)
            back_at = max(process.frozen_until, process.no_broker_until)
            member.learns_at = back_at + kernel.world.chance.uniform(0, _HEARTBEAT_S)
            self.rebalance()

    def rebalance(self):
        chance = kernel.world.chance
        if not self.is_rebalancing:
            self.is_rebalancing = True
            for member in self.members:
                member.has_joined = False
                member.learns_at = kernel.now + chance.uniform(0, _HEARTBEAT_S)
        kernel.spawn(self._assign, after_s=chance.choice([0.005, 0.005, 0.3]))

    def rebalance_for(self, member):
        """Start the second rebalance of a cooperative member."""
        self.rebalance()
        member.learns_at = -inf

    def _assign(self):
        members = sorted(self.members, key=lambda member: member.process.name)
        have_joined = members and all(member.has_joined for member in members)
        if not (self.is_rebalancing and have_joined):
            return
        self.generation, self.is_rebalancing = self.generation + 1, False
        keepers = {one: member for member in members for one in member.kept()}
        shift = 0 if kernel.plan.is_cooperative else kernel.world.chance.randrange(3)
        for member in members:
            member.generation, member.given = self.generation, []
        for index, partition in enumerate(self.logs):
            owner = members[(index + shift) % len(members)]
            if keepers.get(partition, owner) is owner:
                owner.given.append(partition)
        self.changed.notify()
