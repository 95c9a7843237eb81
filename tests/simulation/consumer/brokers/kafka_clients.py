"""The consumers of confluent-kafka and aiokafka, as members of the model's group."""

from contextlib import suppress
from math import inf
from types import SimpleNamespace

import aiokafka
import confluent_kafka
from aiokafka.errors import CommitFailedError, IllegalStateError, KafkaTimeoutError
from confluent_kafka import OFFSET_INVALID, KafkaError, KafkaException, TopicPartition

from tests.simulation.consumer.brokers.base import GROUP, is_connected
from tests.simulation.consumer.kernel import kernel
from tests.simulation.consumer.plan import EPOCH, Step
from tests.simulation.consumer.runtime import in_thread

_REQUEST_TIMEOUT_S = 5
_POLL_S = 5e-5


class Member:
    """What both clients do.

    Attributes:
        given: its next assignment, until it has taken that.
        learns_at: when a heartbeat tells it of a rebalance, or of its eviction.

    """

    timeout_error: Exception

    def __init__(self, kafka):
        self._kafka, self.process = kafka, kernel.process
        self.given, self.generation = None, -1
        self.has_joined, self.learns_at = False, -inf
        self._positions = {}  # of its partitions; None until it has the group's offset
        self._paused, self._partition, self._polled_at = set(), None, inf

    def known_positions(self):
        return {one: at for one, at in self._positions.items() if at is not None}

    def kept(self):
        """Return the partitions that it has not given up for this rebalance."""
        return self._positions.keys()

    def _own(self, partitions):
        kernel.note("owns", partitions)
        self._positions = {one: self._positions.get(one) for one in partitions}
        delay_s = self.process.chance.choice([0.002, 0.002, 0.05])
        kernel.spawn(self._start_fetching, self.process, after_s=delay_s)

    def _start_fetching(self):
        for partition in self._positions.keys() - self.known_positions():
            self._positions[partition] = self._kafka.committed_offset(partition)
        self._kafka.changed.notify()

    def _seek(self, partition, offset):
        kernel.note("seeks", partition, offset)
        self._positions[partition] = offset
        self._kafka.changed.notify()

    def _note_poll(self):
        kafka, silence_s = self._kafka, kernel.now - self._polled_at
        kafka.longest_silence_s = max(kafka.longest_silence_s, silence_s)
        self._polled_at = kernel.now

    def _readable(self):
        """Return the partitions of which it can return a record now."""
        return is_connected(self.process) and [
            partition
            for partition, position in self.known_positions().items()
            if position < len(self._kafka.logs[partition])
            and partition not in self._paused
        ]

    def _take_record(self):
        """Like the real clients, it stays with a partition while that has records."""
        if self._partition not in (readable := self._readable()):
            self._partition = self.process.chance.choice(readable)
        partition, offset = self._partition, self._positions[self._partition]
        self._positions[partition] += 1
        event, headers = self._kafka.logs[partition][offset]
        kernel.note("receives", event.id, partition, offset)
        return {
            "topic": partition[0],
            "partition": partition[1],
            "offset": offset,
            "key": event.key.encode(),
            "value": b"{}",
            "headers": [(one, text.encode()) for one, text in headers.items()],
            "timestamp": int((EPOCH + kernel.now) * 1000),
        }

    def _request(self, answer):
        kernel.step(Step.REQUEST)
        outage_s = self.process.no_broker_until - kernel.now
        kernel.sleep(min(outage_s, _REQUEST_TIMEOUT_S))
        if outage_s > _REQUEST_TIMEOUT_S:
            raise self.timeout_error.with_traceback(None)
        result = answer()
        kernel.step(Step.ANSWER)
        return result


def _pairs(partitions):
    return [(one.topic, one.partition) for one in partitions]


class Confluent(Member):
    """A ``confluent_kafka.Consumer``. It takes part in rebalances only in a poll."""

    timeout_error = KafkaException(KafkaError(KafkaError._TIMED_OUT))
    consume = None  # the product recognizes the client by this name

    def __init__(self, kafka):
        super().__init__(kafka)
        self._polled = {}  # the offset after each partition's last returned record
        self._unsent_commits = []

    def consumer_group_metadata(self):
        return f"CGMDv2:0000{GROUP}\0".encode()

    def poll(self, timeout_s):
        def has_record():
            if is_connected(self.process):
                self._send_commits()
                self._rebalance()
            return self._readable()

        self._note_poll()
        kernel.sleep(_POLL_S)
        if not kernel.wait(self._kafka.changed, has_record, timeout_s):
            return None
        record = self._take_record()
        self._polled[self._partition] = record["offset"] + 1
        record["timestamp"] = confluent_kafka.TIMESTAMP_CREATE_TIME, record["timestamp"]
        return confluent_kafka.Message(**record)

    def _rebalance(self):
        kafka = self._kafka
        if (given := self.given) is not None:
            self.given, has_revoked = None, bool(self._positions.keys() - given)
            self._own(given)
            if has_revoked:
                kafka.rebalance_for(self)
        if kafka.expects_join(self):
            if not (kernel.plan.is_cooperative and self in kafka.members):
                self._own([])
            kafka.join(self)

    def _own(self, partitions):
        super()._own(partitions)
        self._polled = {
            one: at for one, at in self._polled.items() if one in partitions
        }

    def assignment(self):
        return [TopicPartition(*one) for one in self._positions]

    def pause(self, partitions):
        self._paused.update(_pairs(partitions))

    def resume(self, partitions):
        self._paused.difference_update(_pairs(partitions))

    def position(self, partitions):
        return [
            TopicPartition(*one, self._polled.get(one, OFFSET_INVALID))
            for one in _pairs(partitions)
        ]

    def seek(self, to):
        if (partition := (to.topic, to.partition)) not in self.known_positions():
            raise KafkaException(KafkaError(KafkaError._STATE))
        self._seek(partition, to.offset)
        self._polled.pop(partition, None)

    def commit(self, offsets, **_options):
        """Queue the commit, which goes out before the next request."""
        kernel.require_alive()
        commits = [(one.offset, one.metadata) for one in offsets]
        self._unsent_commits.append(dict(zip(_pairs(offsets), commits, strict=True)))

    def _send_commits(self):
        while self._unsent_commits:
            self._kafka.commit(self, self._unsent_commits.pop(0))

    def committed(self, partitions, timeout):  # noqa: ARG002 - the client's name
        def answer():
            self._send_commits()
            commits = self._kafka.commits
            return [
                TopicPartition(*one, *commits.get(one, (OFFSET_INVALID, "")))
                for one in _pairs(partitions)
            ]

        return self._request(answer)

    def list_topics(self, _topic=None, **_options):
        topic = SimpleNamespace(partitions=range(kernel.plan.partitions))
        topics = dict.fromkeys(kernel.plan.topics, topic)
        return self._request(lambda: SimpleNamespace(topics=topics))

    def get_watermark_offsets(self, of, **_options):
        return 0, len(self._kafka.logs[of.topic, of.partition])


class Aiokafka(Member):
    """A started ``AIOKafkaConsumer``, with the private parts that the product reads.

    It rebalances eagerly and in the background. Meanwhile, it returns no records, but
    still reports its old assignment.
    """

    timeout_error = KafkaTimeoutError()
    _enable_auto_commit, _group_id, _auto_offset_reset = False, GROUP, "earliest"
    _key_deserializer = _value_deserializer = None

    def __init__(self, kafka):
        super().__init__(kafka)
        self._is_joining = True
        self._fetcher, self._coordinator, self._client = SimpleNamespace(), self, self
        assignment = SimpleNamespace(all_consumed_offsets=self._consumed_offsets)
        self._subscription = SimpleNamespace(
            partitions_auto_assigned=lambda: True,
            listener=None,
            subscribed_pattern=None,
            subscription=SimpleNamespace(assignment=assignment),
        )
        kernel.spawn(self._coordinate, self.process)

    def kept(self):
        return ()

    def _coordinate(self):
        kafka, process = self._kafka, self.process

        def has_news():
            is_due = self.given is not None or kafka.expects_join(self)
            return is_due and is_connected(process)

        while True:
            if not kernel.wait(kafka.changed, has_news, 0.2):
                continue
            given, self.given = self.given, None
            self._is_joining = given is None
            if self._is_joining:
                kafka.join(self)
            else:
                self._positions, self._paused = {}, set()
                self._own(given)

    def _readable(self):
        return not self._is_joining and super()._readable()

    async def getmany(self, timeout_ms, max_records):
        self._note_poll()
        changed, records = self._kafka.changed, []
        if self._is_joining:  # this ignores the timeout
            await in_thread(kernel.wait, changed, lambda: not self._is_joining)
        if timeout_ms and not self._readable():
            await in_thread(kernel.wait, changed, self._readable, timeout_ms / 1000)
        while len(records) < max_records and self._readable():
            records.append(SimpleNamespace(**self._take_record(), timestamp_type=0))
        return {None: records}

    def _consumed_offsets(self):
        return {
            aiokafka.TopicPartition(*one): SimpleNamespace(offset=position)
            for one, position in self.known_positions().items()
        }

    def subscription(self):
        return kernel.plan.topics

    async def topics(self):
        return set(kernel.plan.topics)

    def partitions_for_topic(self, _topic):
        return range(kernel.plan.partitions)

    def force_metadata_update(self):
        return in_thread(is_connected, self.process)

    def assignment(self):
        return [aiokafka.TopicPartition(*one) for one in self._positions]

    def pause(self, *partitions):
        self._paused.update(partitions)

    def resume(self, *partitions):
        self._paused.difference_update(partitions)

    def seek(self, partition, offset):
        if partition not in self._positions:
            raise IllegalStateError
        self._seek(tuple(partition), offset)

    async def commit(self, offsets):
        """Repeat the request until Kafka answers."""
        if offsets.keys() - self._positions.keys():
            raise IllegalStateError
        plain = {tuple(one): commit for one, commit in offsets.items()}
        is_valid = None
        while is_valid is None:
            with suppress(KafkaTimeoutError):
                is_valid = await self._ask(lambda: self._kafka.commit(self, plain))
        if not is_valid:
            raise CommitFailedError

    def fetch_committed_offsets(self, partitions):
        def answer():
            commits = self._kafka.commits
            return {one: commits[one] for one in partitions if one in commits}

        return self._ask(answer)

    def beginning_offsets(self, partitions):
        return self._ask(lambda: dict.fromkeys(partitions, 0))

    def _ask(self, answer):
        return in_thread(self._request, answer)
