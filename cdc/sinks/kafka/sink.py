"""Kafka: idempotent, acknowledged by all replicas, in order within a partition.

A record batch that fails, or that nobody answers in time, breaks the sink: its producer
sends nothing more (rule 10), every delivery without an outcome fails, and so does every
``publish()`` until the sink is left and entered again. What a refusal has taught is
kept, so that sending the same events again gets further.

Events of a topic that does not exist, or that we may not write to, are held in order
until it does and we may; everything else goes on. So are those of a topic that has
taken nothing while others did, once that has ended a session.
"""

from __future__ import annotations

import asyncio
import time
from collections import ChainMap
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import structlog

from cdc.check_result import Status
from cdc.errors import (
    CdcError,
    RecordTooLarge,
    SettingsError,
    SinkDenied,
    SinkUnavailable,
    SinkUncertain,
)
from cdc.outbox import EventBatch, check_topic
from cdc.outbox.event import reference_of
from cdc.sinks.interface import NO_TASKS, Naming, Sink, Taken
from cdc.sinks.kafka.checks import check_cluster, check_exactly_once
from cdc.sinks.kafka.client.batches import (
    ANY_TIME,
    KafkaDelivery,
    PartitionMissing,
    now_ms,
    pack,
    spread,
)
from cdc.sinks.kafka.client.options import (
    HOST_NAME_REMEDY,
    believes_any_host,
    client_arguments,
    codec_of,
)
from cdc.sinks.kafka.client.producer import Producer
from cdc.sinks.kafka.client.topics import (
    IllegalTopic,
    TopicDirectory,
    lacking,
)
from cdc.sinks.kafka.exactly_once.takeover import ExactlyOnce
from cdc.sinks.kafka.held_topics import HeldTopics, fail, pauses_s
from cdc.sinks.kafka.reader import KafkaReader
from cdc.sinks.kafka.refusals import LearnedLimits, larger_records
from cdc.sinks.kafka.stores.parking import KafkaParking
from cdc.sinks.kafka.stores.positions import KafkaPositions
from cdc.sinks.kafka.stores.published_offsets import PublishedOffsets

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Self

    from cdc.check_result import CheckResult
    from cdc.outbox import Event
    from cdc.sinks import ParkingPlace, PublishedIdReader
    from cdc.sinks.interface import OutboxNaming
    from cdc.sinks.kafka.client.batches import RecordBatch
    from cdc.sinks.kafka.client.topics import Topic
    from cdc.sinks.kafka.settings import KafkaSettings
    from slots.postgres import Target

ANSWER_GRACE_S: Final = 2.0
"""After a refusal, for what other brokers have been sent before it: what they take does
not have to be sent again."""

TRIAL_LIMIT_S: Final = 3600.0
"""How long a topic that has ended a session is tried apart. The same batch is sent
again and again meanwhile, which appends nothing twice; another trial would."""

COVER_LIMIT_S: Final = 10.0
"""For the markers of a topic's partitions; its events wait meanwhile, others flow."""

PATIENCE_S: Final = 40.0
"""A transaction coordinator that has frozen is replaced within half a minute. One that
stays away for longer does not keep events from flowing. With one more attempt it is
less than ``CDC_STARTUP_TIMEOUT_S``, or each start would end before that."""

SILENCE_S: Final = 4.0
"""A broker that has acknowledged nothing for so long is a matter for the operator."""

_PAUSE_PER_TOPIC_S: Final = 0.001
"""Keeps polling at a constant share of the CPU, however many topics are missing."""

_SOON_S: Final = 1.0
"""A topic that takes events again does so within this time, as a rule."""

_log = structlog.get_logger("cdc.sinks.kafka")


def from_settings(
    settings: KafkaSettings,
    *,
    relay: str,
    constant_topics: Sequence[str],
    source: Target,
    schemas: Sequence[str] = (),
) -> KafkaSink:
    """Return the sink; raise SettingsError for what cannot work."""
    del source, schemas  # positions are kept in Kafka
    if not settings.bootstrap_servers:
        raise SettingsError(
            "CDC_KAFKA__BOOTSTRAP_SERVERS: not set",
            hint="set it to host:port of a broker, or CDC_SINK=jsonl",
        )
    return KafkaSink(settings, f"walferry-{relay}", constant_topics)


def naming(_settings: KafkaSettings, outbox: OutboxNaming) -> Naming:
    """Return how a row's topic is named."""
    return Naming(outbox.topic, check_topic, NO_TASKS)


class KafkaSink(Sink):
    """Publishes to a Kafka cluster; lives across sessions, with a producer for each.

    Args:
        settings: how to reach the cluster, and limits.
        client_id: shown in the broker's logs and quotas.
        required_topics: known before any row is read; they have to exist, unless topics
            may be made.

    Raises SettingsError for settings that cannot work.

    """

    positions: KafkaPositions
    _producer: Producer
    _topics: TopicDirectory

    def __init__(
        self,
        settings: KafkaSettings,
        client_id: str = "walferry",
        required_topics: Sequence[str] = (),
    ) -> None:
        client_arguments(settings, client_id)
        codec_of(settings)
        self._settings = settings
        self._client_id = client_id
        self._required_topics = required_topics
        self._learned = LearnedLimits()
        self._held = HeldTopics(settings.bootstrap_servers)
        self._broken: CdcError | None = None
        self._unanswered: dict[asyncio.Future[None], RecordBatch] = {}
        # Of the batch that is being sent: a partition that is busy keeps it waiting.
        self._not_queued = 0
        self._deadline: asyncio.TimerHandle | None = None
        self._seeker: asyncio.Task[None] | None = None
        self._trials: dict[str, asyncio.Task[bool]] = {}
        self._succeeded_at = 0.0
        self._is_silent = False
        self._limits: dict[str, int] = {}
        self._appended_once = False
        self._partitions: dict[str, int] = {}
        self._turn = asyncio.Lock()
        self._last_call: asyncio.TimerHandle | None = None
        self._is_warned = not believes_any_host(settings)
        self._once: ExactlyOnce | None = None
        self._toucher: asyncio.Task[None] | None = None
        self._kept_out_since: float | None = None
        self.positions = KafkaPositions(settings, client_id)
        self.parking: ParkingPlace | None = KafkaParking(
            settings, client_id, self.positions
        )
        self.published_ids: PublishedIdReader = KafkaReader(settings, client_id)
        self.record_reader = KafkaReader(settings, client_id)
        self.max_event_bytes = settings.max_request_bytes
        self.taken: dict[str, Taken] = {}

    async def __aenter__(self) -> Self:
        if not self._is_warned:
            _log.warning("broker_host_names_unchecked", remedy=HOST_NAME_REMEDY)
            self._is_warned = True
        self._broken = None
        await self._start()
        return self

    async def __aexit__(self, *exc: object) -> None:
        beside = (self._seeker, self._toucher, *self._trials.values())
        tasks = [task for task in beside if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._appended_once = self.appends_once
        self._seeker = self._toucher = self._once = None
        self._trials.clear()
        for timer in (self._deadline, self._last_call):
            if timer is not None:
                timer.cancel()
        self._deadline = self._last_call = None
        left = SinkUncertain("closed before the broker had answered")
        self._held.fail(left)
        self._fail_unanswered(left)
        await self._producer.discard()
        del self._producer, self._topics  # what they hold may be large
        self.before_send = None
        self.is_leader = False

    async def publish(self, batch: EventBatch) -> KafkaDelivery:
        """Queue a batch at the producer; hold events of topics that do not exist.

        Waits while the queues of the producer are full.
        """
        if self._broken is not None:
            raise self._broken
        delivery = KafkaDelivery()
        try:
            async with self._turn:
                if self._once is not None:
                    self._once.accept(batch)
                self._not_queued = len(batch.events)
                await self._publish(spread(batch.events), delivery)
                self._not_queued = 0
        except CdcError as exc:
            first = self._break(exc)
            # What stands before a refused record is delivered, not thrown away with
            # the session that the refusal ends.
            await delivery.answers()
            raise first from exc.__cause__
        return delivery

    @property
    def appends_once(self) -> bool:
        """Whether a resent event is appended once; between sessions, as in the last."""
        return self._appended_once if self._once is None else not self._once.unreadable

    def has(self, event: Event) -> bool:
        """Tell whether an earlier start has delivered this event."""
        return self._once is not None and self._once.has(event)

    def remedy_for(self, error: CdcError) -> str:
        """Name the Kafka settings to look at."""
        match error:
            case SinkUnavailable():
                return (
                    "check CDC_KAFKA__BOOTSTRAP_SERVERS and that the broker is running"
                )
            case SinkDenied():
                return "check the SASL and TLS settings of the broker, and its ACLs"
            case RecordTooLarge():
                limit = self._limits.get(error.topic, 0)
                return larger_records(error, self._settings, limit)
        return ""

    @property
    def troubles(self) -> Sequence[str]:
        """Topics that are waited for, and why; a broker that does not answer."""
        lines = self._held.lines(self._reasons()) if self._held else []
        silence = self._silence() if self._unanswered else ""
        return [*lines, silence] if silence else lines

    def _silence(self) -> str:
        """Say for how long nothing has been acknowledged; empty while all is well."""
        oldest = next(iter(self._unanswered.values()))
        given_at = oldest.deadline - self._settings.delivery_timeout_s
        since = max(given_at, self._succeeded_at)
        silent_s = asyncio.get_running_loop().time() - since
        if silent_s < SILENCE_S:
            return ""
        error = self._producer.error_messages.get((oldest.topic, oldest.partition))
        events = sum([batch.count for batch in self._unanswered.values()])
        events += self._not_queued
        return (
            f"Kafka at {self._settings.bootstrap_servers} has acknowledged nothing for"
            f" {silent_s:.0f} s: {error or 'no answer'}; at least"
            f" {events} events wait"
        )

    async def check(self, constant_topics: Sequence[str]) -> list[CheckResult]:
        """Test the cluster and the positions, on connections of their own."""
        found = await check_cluster(self._settings, self._client_id, constant_topics)
        if found[0].status is Status.FAILURE:
            return found  # the positions are there too, and it is tried once
        found += await self.positions.check()
        is_ready = found[-1].status is not Status.FAILURE
        if self._settings.delivery == "exactly_once" and is_ready:
            found.append(await check_exactly_once(self._settings, self._client_id))
        return found

    async def _publish(
        self, groups: dict[str, list[Event]], delivery: KafkaDelivery
    ) -> None:
        if not all(map(self._usable, groups)):
            await self._prepare(groups)
        for topic, events in groups.items():
            if self._broken is not None:
                # While this waited: nobody would fail what is held from now on.
                raise self._broken
            # Asked again for each: sending waits, and topics come and go meanwhile.
            must_wait = topic in self._held or self._learned.is_apart(topic)
            known = None if must_wait else self._usable(topic)
            if known is None:
                self._hold(topic, events, delivery)
            else:
                await self._send(known, events, delivery)

    async def _prepare(self, groups: dict[str, list[Event]]) -> None:
        """Look up and fence the topics that are new to this session."""
        others = [topic for topic in groups if topic not in self._held]
        try:
            await self._topics.find(
                [topic for topic in others if self._topics.known(topic) is None]
            )
        except IllegalTopic as exc:
            exc.event_position = reference_of(groups[exc.name][0].headers)
            raise
        known_topics = filter(None, map(self._topics.known, others))
        await self._cover(list(known_topics), limit_s=_SOON_S)

    async def _cover(self, topics: Sequence[Topic], *, limit_s: float) -> None:
        """Have topics covered, if events are to be appended once."""
        if self._once is not None:
            await self._once.cover(topics, limit_s=limit_s)

    def _usable(self, name: str) -> Topic | None:
        """Return a topic that events may be sent to now."""
        topic = self._topics.known(name)
        if topic is None or self._once is None or self._once.covers(topic):
            return topic
        return None

    async def _send(
        self, topic: Topic, events: Sequence[Event], delivery: KafkaDelivery
    ) -> None:
        """Pack events of one topic and queue each record batch as it becomes full."""
        producer, settings, learned = self._producer, self._settings, self._learned
        if self._once is not None:
            events = self._once.unsent(topic, events)
        self._limits[topic.name] = topic.limit_bytes
        if self._partitions.get(topic.name) != topic.partitions:
            self._refuse_to_overtake(topic)
            self._partitions[topic.name] = topic.partitions
        limit = learned.batch_limit(
            topic.name,
            settings.batch_bytes,
            settings.max_request_bytes,
            topic.limit_bytes,
        )
        batches = pack(
            events,
            topic,
            lambda partition: producer.new_batch(topic.name, partition, limit),
            max_record_bytes=settings.max_request_bytes,
            now_ms=now_ms(),
            clock_limit_ms=learned.clock_limits.get(topic.name, ANY_TIME),
        )
        try:
            for batch in batches:
                batch.max_message_bytes = topic.limit_bytes
                await self._submit(producer, batch)
                delivery.sent.append(batch.outcome)
        except RecordTooLarge as exc:
            exc.hint = larger_records(exc, settings, topic.limit_bytes)
            raise
        except PartitionMissing as exc:
            # The metadata may be minutes old.
            is_current = await producer.connections.force_metadata_update()
            current = self._topics.known(topic.name)
            if (
                is_current
                and current
                and current.partitions == self._partitions[topic.name]
            ):
                raise
            raise SinkUncertain(
                f"the partition count of topic {topic.name} may have changed",
                hint="none needed: its events are sent again",
            ) from exc

    def _refuse_to_overtake(self, topic: Topic) -> None:
        """Raise SinkUncertain when events wait for a partition that is gone.

        Later ones of their keys would go to another partition, and arrive before them.
        """
        for waiting in self._unanswered.values():
            if waiting.topic == topic.name and waiting.partition >= topic.partitions:
                self._producer.stop_sending()
                self._producer.fail_queued()
                raise SinkUncertain(
                    f"{waiting.where}: the topic was recreated with fewer partitions"
                    f" ({topic.partitions}) while events were in flight",
                    hint="none needed: they are sent again, in order",
                )

    async def _submit(self, producer: Producer, batch: RecordBatch) -> None:
        batch.outcome = asyncio.get_running_loop().create_future()
        await producer.submit(batch, self._answered)
        self._unanswered[batch.outcome] = batch
        self._not_queued -= batch.count
        if self._deadline is None:
            self._watch(batch.deadline)

    def _answered(self, batch: RecordBatch, answer: int | Exception) -> None:
        outcome = batch.outcome
        if outcome.done():
            # The sink has been broken or left; this is the producer's last word.
            return
        self._unanswered.pop(outcome, None)
        if isinstance(answer, int):
            self._acknowledged(batch, answer)
            return
        verdict = self._learned.verdict(batch, answer, now_ms())
        if verdict is not answer:
            verdict.__cause__ = answer
        if isinstance(verdict, RecordTooLarge):
            limit = batch.max_message_bytes
            verdict.hint = larger_records(verdict, self._settings, limit)
        first = self._break(verdict)
        fail(outcome, first)
        if self._last_call is None:
            # The producer has stopped by itself.
            self._producer.fail_queued()
            self._last_call = asyncio.get_running_loop().call_later(
                ANSWER_GRACE_S, self._fail_unanswered, first
            )

    def _acknowledged(self, batch: RecordBatch, offset: int) -> None:
        if self._once is not None:
            end = offset + batch.count
            self._once.offsets.acknowledged(batch.topic, batch.partition, end)
        batch.outcome.set_result(None)
        before = self.taken.get(batch.topic)
        events = batch.count + (before.events if before else 0)
        self.taken[batch.topic] = Taken(events, time.time())
        self._succeeded_at = asyncio.get_running_loop().time()
        if self._is_silent:
            _log.info("broker_answers")
            self._is_silent = False
        if self._learned.unexplained or self._learned.unproven:
            self._learned.unproven.discard(batch.where)
            self._learned.unexplained.discard(batch.where)

    def _watch(self, deadline: float) -> None:
        loop = asyncio.get_running_loop()
        soon = loop.time() + SILENCE_S
        self._deadline = loop.call_at(min(deadline, soon), self._check_deadline)

    def _check_deadline(self) -> None:
        """Break when the oldest record batch has had no answer in time.

        One timer for all of them: they are sent in the order of their deadlines.
        """
        self._deadline = None
        oldest = next(iter(self._unanswered.values()), None)
        if oldest is None:
            return
        if asyncio.get_running_loop().time() < oldest.deadline:
            topic = self._topics.known(oldest.topic)
            try:
                if topic is not None:
                    self._refuse_to_overtake(topic)
            except SinkUncertain as exc:
                self._break(exc)
            self._tell_silence()
            self._watch(oldest.deadline)
            return
        limit_s = self._settings.delivery_timeout_s
        messages = self._producer.error_messages
        if self._succeeded_at > oldest.deadline - limit_s:
            for late in self._unanswered.values():
                if late.deadline < oldest.deadline + limit_s / 2:
                    message = messages.get((late.topic, late.partition))
                    self._learned.stall(late, message)
        message = messages.get((oldest.topic, oldest.partition))
        first = self._break(self._learned.silence(oldest, limit_s, message))
        self._producer.halt()
        self._fail_unanswered(first)

    def _tell_silence(self) -> None:
        """Log when the cluster falls silent."""
        silence = self._silence()
        if silence and not self._is_silent:
            _log.warning("broker_silent", trouble=silence)
        self._is_silent = bool(silence)

    def _break(self, error: CdcError) -> CdcError:
        """Take nothing more; return what broke the sink first.

        Batches on their way stay there: each has an outcome of its own.
        """
        if self._broken is None:
            self._broken = error
        self._held.fail(self._broken)
        return self._broken

    def _fail_unanswered(self, error: CdcError) -> None:
        for outcome in self._unanswered:
            fail(outcome, error)
        self._unanswered.clear()

    async def _start(self) -> None:
        producer = Producer(self._settings, self._client_id)
        producer.before_send = self._ask_before_sending
        await producer.start()
        topics = TopicDirectory(producer)
        try:
            await topics.require(self._required_topics)
            if self.is_leader and self._settings.delivery == "exactly_once":
                self._once = await self._take_over(producer, topics)
            elif self.is_leader:
                # They would stay where they are, and all that follows be read back.
                self.positions.offsets = PublishedOffsets()
        except BaseException:
            self.is_leader = False
            await producer.discard()
            raise
        self._producer, self._topics = producer, topics
        self._appended_once = False
        if self._once is not None:
            self._toucher = asyncio.create_task(self._touch(self._once), name="toucher")

    async def _take_over(
        self, producer: Producer, topics: TopicDirectory
    ) -> ExactlyOnce | None:
        """Lock out earlier starts; None where that cannot be, and need not."""
        once = ExactlyOnce(producer, self.positions, self._client_id)
        clock = asyncio.get_running_loop().time
        self._kept_out_since = self._kept_out_since or clock()
        try:
            self._learned.require_working_fence()
            await once.take_over()
            stored = await topics.existing(list(self.positions.offsets.topics))
            await once.cover(stored, limit_s=COVER_LIMIT_S)
        except (SinkDenied, SinkUnavailable) as exc:
            waits = isinstance(exc, SinkUnavailable)
            is_early = clock() - self._kept_out_since < PATIENCE_S
            if self._settings.require_exactly_once or (waits and is_early):
                raise
            _log.warning("delivery_at_least_once", reason=str(exc), remedy=exc.hint)
            self.positions.offsets = PublishedOffsets()
            return None
        self._kept_out_since = None
        return once

    async def _touch(self, once: ExactlyOnce) -> None:
        try:
            await once.touch()
        except CdcError as exc:
            self._producer.halt()
            self._fail_unanswered(self._break(exc))

    def _ask_before_sending(self) -> None:
        if self.before_send is not None:
            self.before_send()

    def _reasons(self) -> Mapping[str, str]:
        """Say why topics are waited for, where they are not just missing."""
        denied = self._learned.denied
        refused = {name: lacking(self._settings, name, "Write") for name in denied}
        uncovered = {} if self._once is None else self._once.reasons
        return ChainMap(self._learned.stalled, uncovered, self._topics.reasons, refused)

    def _hold(self, topic: str, events: list[Event], delivery: KafkaDelivery) -> None:
        is_new = topic not in self._held
        self._held.hold(topic, events, delivery)
        if is_new:
            name = "topic_missing"
            if topic in self._topics.denied or topic in self._learned.denied:
                name = "topic_denied"
            elif topic in self._learned.stalled:
                name = "topic_stalled"
            elif self._once is not None and topic in self._once.reasons:
                name = "topic_not_fenced"
            line = self._held.line(topic, self._reasons())
            _log.warning(name, topic=topic, trouble=line)
        if self._seeker is None or self._seeker.done():
            self._seeker = asyncio.create_task(self._seek(), name="topic-seeker")

    async def _seek(self) -> None:
        """Look for held topics, ever less often; send what waits for them."""
        asked = 0
        pauses = pauses_s()
        try:
            while self._held.topics and self._broken is None:
                if len(self._held.topics) > asked:
                    pauses = pauses_s()
                await asyncio.sleep(max(next(pauses), asked * _PAUSE_PER_TOPIC_S))
                asked = len(self._held.topics)
                await self._topics.find(self._held.topics)
                found = filter(None, map(self._topics.known, self._held.topics))
                await self._cover(list(found), limit_s=COVER_LIMIT_S)
                for topic in self._held.topics:
                    await self._release(topic)
        except CdcError as exc:
            self._break(exc)
        except Exception as exc:  # noqa: BLE001 - a bug: the deliveries tell of it
            self._break(CdcError(f"held events cannot be sent: {exc!r}"))

    async def _release(self, name: str) -> None:
        if self._learned.is_apart(name) and not await self._takes_again(name):
            return
        while self._broken is None:
            async with self._turn:
                topic = self._usable(name)
                if topic is None:
                    return
                held = self._held.first(name)
                if held is None:
                    _log.info("topic_found", topic=name)
                    return
                self._not_queued = len(held.events)
                await self._send(topic, held.events, held.delivery)
                self._not_queued = 0
                self._held.release(name, held)

    async def _takes_again(self, name: str) -> bool:
        """Tell whether a topic that has ended a session takes the first of its events.

        They are sent with a producer of their own: what spoils that one repeats nothing
        else. It goes on for as long as a partition has no leader or too few replicas;
        whoever asks again learns how it stands. Raises RecordRefused.
        """
        held = self._held.first(name)
        if held is None or self._usable(name) is None:
            return False
        trial = self._trials.get(name)
        if trial is None:
            trial = asyncio.create_task(self._try(held.events), name="topic-trial")
            self._trials[name] = trial
            await asyncio.wait([trial], timeout=_SOON_S)
        if not trial.done():
            return False
        del self._trials[name]
        if not trial.result():
            return False
        self._learned.is_taken(name)
        self._held.release(name, held)
        return True

    async def _try(self, events: list[Event]) -> bool:
        limit = {"delivery_timeout_s": TRIAL_LIMIT_S}
        sink = KafkaSink(self._settings.model_copy(update=limit), self._client_id)
        sink._learned = replace(self._learned, denied=set(), stalled={})
        sink.before_send = self.before_send
        sink.taken = self.taken
        sink._is_warned = True
        try:
            async with sink:
                if self._once is not None:
                    sink._once = self._once
                    sink._producer.continue_as(self._producer)
                batch = EventBatch(events=events, end_lsn=None, size_bytes=0)
                delivery = await sink.publish(batch)
                if sink.troubles:
                    return False
                await delivery
        except (SinkDenied, SinkUnavailable):
            self._producer.forget(events[0].topic)
            return False
        except SinkUncertain:
            if self._once is not None:
                raise  # only the next start can tell whether they were appended
            return False
        return True
