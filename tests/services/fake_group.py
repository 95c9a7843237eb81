"""A Kafka group in memory, whose members check a real database as ``run()`` does.

Nothing runs in the background, so a test decides the order of all steps.
"""

from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from time import monotonic

from tests.services.kafka_consumers import apply
from walferry import Inbox, Message, TransientError
from walferry.inbox.brokers.kafka.bookkeeper import Bookkeeper
from walferry.inbox.brokers.kafka.bookmarks import GroupOffset
from walferry.inbox.loop.continuity import Continuity
from walferry.inbox.server import Server

FIRST, SECOND = PARTITIONS = ("orders", 0), ("orders", 1)
_MOST_ROUNDS = 10


class Group:
    """What the broker stores.

    Attributes:
        records: the event ids of each partition.
        first: each partition's lowest offset that has not been deleted.
        commits: each partition's offset and metadata.
        is_down: whether requests for offsets, and commits, fail.

    """

    def __init__(self):
        self.records, self.first = defaultdict(list), defaultdict(int)
        self.commits = {}
        self.is_down = False

    def send(self, *names, partition=FIRST):
        self.records[partition] += names

    def offset(self, partition=FIRST):
        return self.commits.get(partition, (-1, ""))[0]


class Member:
    """One instance of a consumer, and the client of its ``Bookkeeper``."""

    group = "shop"

    def __init__(self, broker, pool, assigned, name, *, has_bookkeeper):
        self._broker, self.assigned = broker, set(assigned)
        self._positions, self._finished, self._received = {}, {}, []
        processor = Inbox(name)._processor(pool, apply)
        store = processor.store._replace(server=Server())
        self._processor = replace(processor, store=store)
        self._keeper = Bookkeeper(self)
        keeper = self._keeper if has_bookkeeper else None
        self.continuity = Continuity(self._processor, keeper)

    async def work(self):
        """Receive, apply and acknowledge whatever is possible without waiting."""
        for _ in range(_MOST_ROUNDS):
            self._receive()
            await self.note_progress()
            await self.continuity.follow()
            if self.continuity.next_chore() <= monotonic():
                await self.do_chore()
            elif self._received and self.continuity.allows_handlers():
                with suppress(TransientError):
                    (await self.attempt())()
        await self._keeper.commit()

    async def do_chore(self):
        (await self.continuity.chore())()

    async def disconnect(self):
        await self._processor.database.drain()

    async def attempt(self):
        """Apply the next record, and return the worker's report to the loop."""
        self._receive()
        partition, offset = record = self._received[0]
        name = self._broker.records[partition][offset]
        topic, number = partition
        headers = (("id", name.encode()),)
        message = Message(topic=topic, partition=number, offset=offset, headers=headers)
        server = self.continuity.server.name
        result = await self._processor.attempt(self._processor.admit(message))
        self._received.remove(record)

        def report():
            self.continuity.note(server, [(name, result)])
            self._keeper.note_try(message)
            self._finished[partition] = offset + 1

        return report

    def ignore(self):
        """Finish the next record as the loop does if its type has no handler."""
        self._receive()
        partition, offset = self._received.pop(0)
        self._finished[partition] = offset + 1

    def _receive(self):
        broker = self._broker
        for partition in sorted(self.assigned):
            start = max(broker.offset(partition), broker.first[partition])
            end = len(broker.records[partition])
            for offset in range(self._positions.get(partition, start), end):
                self._keeper.note_record(partition, offset)
                self._received.append((partition, offset))
            self._positions[partition] = end

    # The protocol ``Member`` of ``bookkeeper.py``.

    def assignment(self):
        return self.assigned

    def return_to(self, partition, offset):
        self._received = [one for one in self._received if one[0] != partition]
        self._finished.pop(partition, None)
        self._positions[partition] = offset
        return True

    def note_answer(self):
        pass

    async def note_progress(self):
        self._keeper.note_finished(self._finished)

    async def partitions_of(self, topics):
        return {one for one in PARTITIONS if one[0] in topics}

    async def group_offsets(self, partitions):
        commits = self._broker.commits
        return {
            one: GroupOffset.parse(*commits.get(one, (-1, "")))
            for one in partitions
            if not self._broker.is_down
        }

    async def first_offsets(self, partitions):
        return {one: self._broker.first[one] for one in partitions}

    async def commit(self, offsets):
        if not self._broker.is_down:
            self._broker.commits |= offsets
        return not self._broker.is_down
