"""Sends record batches to the leaders of their partitions.

Each broker has one request in flight, with at most one batch per partition. Batches
therefore arrive in the order of submission, also after a retry, and the broker discards
a duplicate by its sequence number.

aiokafka's own producer is not used: it continues after a batch has failed permanently,
and waits forever for an unavailable broker.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from aiokafka import errors as kafka_errors
from aiokafka.errors import KafkaError, NodeNotReadyError, NoError, for_code
from aiokafka.protocol.transaction import InitProducerIdRequest

from cdc.errors import SinkUncertain
from cdc.sinks.kafka.client.batches import RecordBatch, now_ms
from cdc.sinks.kafka.client.cluster import KafkaClient
from cdc.sinks.kafka.client.errors import THROTTLED, AppendUnproven, named
from cdc.sinks.kafka.client.options import codec_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from aiokafka.structs import TopicPartition

    from cdc.sinks.kafka.settings import KafkaSettings

    Answered = Callable[[RecordBatch, int | Exception], None]

SEQUENCE_NUMBERS: Final = 1 << 31
"""Sequence numbers wrap around to 0 at this value."""

_CORRUPT_TRIES: Final = 5
"""CORRUPT_MESSAGE is usually transient. But brokers before 2.4 also return it for
permanent rejections, such as a record without a key in a compacted topic."""

_PAUSE_S: Final = 0.1
"""The pause between retries of a batch, and between polls for a partition's leader."""

_THROTTLED_PAUSES_S: Final = (0.1, 0.2, 0.5, 1.0, 2.0, 4.0)
_FRAMING_BYTES: Final = 64
"""Upper bound for the fixed fields around each batch of a request."""

_HEADROOM_BYTES: Final = 4096
"""Space reserved for a request's header. It also keeps default-sized requests below the
limit of Azure Event Hubs, which closes the connection above 1,046,528 bytes.
"""

_ACKNOWLEDGED: Final = (NoError.errno, kafka_errors.DuplicateSequenceNumber.errno)
_OUT_OF_SEQUENCE: Final = kafka_errors.OutOfOrderSequenceNumber.errno
_APPEND_BYTES: Final = 1_000_000
_CHECK_LIMIT_S: Final = 5.0


class Producer(KafkaClient):
    """An idempotent producer. It cannot be restarted once it is discarded.

    A permanent failure stops it, so that no later batch overtakes the failed one.

    Attributes:
        before_send: called right before a request is written. If it raises, the
            request's batches fail unsent.
        error_messages: by partition, why its batch is being retried.
        log_ends: the last known log end offset of each partition where earlier
            producers were fenced. If the broker acknowledges a batch at a lower offset,
            it may have dropped the batch as a duplicate.

    """

    before_send: Callable[[], None] | None = None
    producer_id = -1
    epoch = -1
    is_stopped = False

    def _prepare(self) -> None:
        super()._prepare()
        self._codec = codec_of(self.settings)
        self._queues: dict[TopicPartition, deque[RecordBatch]] = {}
        self._answers: dict[RecordBatch, Answered] = {}
        self._next_sequence: defaultdict[TopicPartition, int] = defaultdict(int)
        # Partitions with a batch in flight or awaiting a retry.
        self._muted: set[TopicPartition] = set()
        self._busy: set[int] = set()
        # Our tasks, and the futures of the responses that they await.
        self._tasks: set[asyncio.Future[Any]] = set()
        self._has_room = asyncio.Event()
        self._is_dispatch_due = self._is_looking_up_leaders = self._is_abandoned = False
        self.error_messages: dict[TopicPartition, KafkaError] = {}
        self.log_ends: dict[TopicPartition, int] = {}

    async def _begin(self) -> None:
        await super()._begin()
        await self._identify()

    async def _identify(self) -> None:
        """Request a producer id."""
        while True:
            answer = await self.ask(lambda _: InitProducerIdRequest(None, 0))
            error = for_code(answer.error_code)
            if error is NoError:
                self.producer_id, self.epoch = answer.producer_id, answer.producer_epoch
                return
            if not error.retriable and error.errno not in THROTTLED:
                raise error
            await asyncio.sleep(_PAUSE_S)

    def take_identity(self, producer_id: int, epoch: int) -> None:
        """Use another producer id. Call it before anything is sent."""
        self.producer_id, self.epoch = producer_id, epoch

    def continue_as(self, other: Producer) -> None:
        """Share another producer's id and sequence numbers.

        The two producers must not send to the same topic at the same time.
        """
        self.take_identity(other.producer_id, other.epoch)
        self._next_sequence = other._next_sequence
        self.log_ends = other.log_ends

    def forget(self, topic: str) -> None:
        """Reset the sequence numbers of a topic to which nothing was appended."""
        for place in [place for place in self._next_sequence if place.topic == topic]:
            del self._next_sequence[place]

    async def _end(self) -> None:
        self.halt()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def new_batch(self, topic: str, partition: int, limit_bytes: int) -> RecordBatch:
        """Return an empty record batch with a size limit."""
        return RecordBatch(
            topic, partition, limit_bytes=limit_bytes, compression=self._codec
        )

    async def submit(self, batch: RecordBatch, answered: Answered) -> None:
        """Queue a batch; ``answered`` is later called with its base offset or error.

        Each partition has room for one batch besides the one in flight. Raises
        SinkUncertain if there is no room within ``delivery_timeout_s``, or after
        :meth:`fail_queued`.
        """
        loop = asyncio.get_running_loop()
        limit_s = self.settings.delivery_timeout_s
        batch.deadline = loop.time() + limit_s
        place = batch.place
        try:
            while place in self._queues and not self.is_stopped:
                async with asyncio.timeout_at(batch.deadline):
                    self._has_room.clear()
                    await self._has_room.wait()
        except TimeoutError as exc:
            raise SinkUncertain(
                f"{batch.where}: produce queue full for {limit_s:g} s, the broker"
                " accepts no batches"
            ) from exc
        if self._is_abandoned:
            raise SinkUncertain(f"{batch.where}: not sent, an earlier batch has failed")
        sequence = self._next_sequence[place]
        batch.close(self.producer_id, self.epoch, sequence)
        self._next_sequence[place] = (sequence + batch.count) % SEQUENCE_NUMBERS
        self._queues.setdefault(place, deque()).append(batch)
        self._answers[batch] = answered
        self._dispatch_soon()

    async def append(
        self,
        topic: str,
        records: Sequence[tuple[bytes, bytes | None]],
        limit_bytes: int = _APPEND_BYTES,
    ) -> int:
        """Append records to a topic's first partition atomically, in one batch.

        This is for the relay's own state, with nothing else in flight. Any failure
        stops the producer, which must then be replaced.

        Returns how many records were appended: as many as fit, and at least one. Raises
        SinkUncertain if they were rejected or the outcome is unknown.
        """
        limit_bytes = min(limit_bytes, self.settings.max_request_bytes)
        batch = self.new_batch(topic, 0, limit_bytes)
        time_ms = now_ms()
        for key, value in records:
            if batch.encode(batch.count, time_ms, key, value, []) is None:
                break
            batch.count += 1
        answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        try:
            await self.submit(batch, partial(_resolve, answer))
            async with asyncio.timeout_at(batch.deadline):
                await answer
        except BaseException as exc:
            self.halt()
            if isinstance(exc, TimeoutError):
                raise SinkUncertain(
                    f"{batch.where}: no answer within"
                    f" {self.settings.delivery_timeout_s:g} s; the outcome is unknown",
                    hint="check that the partition has a leader and enough in-sync"
                    " replicas",
                ) from exc
            if isinstance(exc, Exception):
                raise named(exc, batch.where) from exc
            raise
        return batch.count

    def stop_sending(self) -> None:
        """Send no more requests. Those in flight still get their responses.

        Queued batches have no outcome until :meth:`fail_queued`.
        """
        self.is_stopped = True
        self._has_room.set()

    def fail_queued(self) -> None:
        """Fail the queued batches, after :meth:`stop_sending`."""
        self._is_abandoned = True
        queued = [batch for queue in self._queues.values() for batch in queue]
        self._queues.clear()
        self._fail(queued, KafkaError("not sent: the producer is closed"))

    def halt(self) -> None:
        """Stop at once, and fail both queued and in-flight batches."""
        self.stop_sending()
        for task in self._tasks:
            task.cancel()
        self.fail_queued()
        given_up = KafkaError("the producer is closed")
        self._fail(list(self._answers), given_up)

    def _fail(self, batches: Iterable[RecordBatch], error: Exception) -> None:
        for batch in batches:
            if answered := self._answers.pop(batch, None):
                # Call it later, because the callback may fail further batches and so
                # reenter this method.
                asyncio.get_running_loop().call_soon(answered, batch, error)

    def _dispatch_soon(self) -> None:
        """Dispatch in the next loop iteration, so that batches share a request."""
        if self._queues and not self._is_dispatch_due:
            self._is_dispatch_due = True
            asyncio.get_running_loop().call_soon(self.dispatch)

    def dispatch(self) -> None:
        """Send each idle broker the first queued batch of each partition it leads.

        Batches that would make a request exceed ``max_request_bytes`` go first in the
        next request. :meth:`submit` schedules this for the next loop iteration; calling
        it directly only avoids that delay.
        """
        self._is_dispatch_due = False
        if self.is_stopped or not self._queues:
            return
        requests = self._next_requests()
        for leader, batches in requests.items():
            self._busy.add(leader)
            if self.connections.is_ready(leader):
                self._send(leader, batches)
            else:
                self._run(self._connect_and_send(leader, batches))
        if requests:
            self._has_room.set()

    def _next_requests(self) -> dict[int, list[RecordBatch]]:
        """Dequeue the next batches, grouped by leader."""
        leader_of = self.connections.cluster.leader_for_partition
        requests: defaultdict[int, list[RecordBatch]] = defaultdict(list)
        sizes: defaultdict[int, int] = defaultdict(int)
        room = self.settings.max_request_bytes - _HEADROOM_BYTES
        for place in [place for place in self._queues if place not in self._muted]:
            leader = leader_of(place)
            if leader is None or leader < 0:
                self._start_leader_lookup()
            elif leader not in self._busy:
                queue = self._queues[place]
                sizes[leader] += len(queue[0].data) + len(place.topic) + _FRAMING_BYTES
                if sizes[leader] > room and leader in requests:
                    continue
                requests[leader].append(queue.popleft())
                self._muted.add(place)
                if not queue:
                    del self._queues[place]
        return requests

    def _run(self, work: Any) -> None:
        task = asyncio.create_task(work, name="producer")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _start_leader_lookup(self) -> None:
        if not self._is_looking_up_leaders:
            self._is_looking_up_leaders = True
            self._run(self._look_up_leaders())

    async def _look_up_leaders(self) -> None:
        await asyncio.sleep(_PAUSE_S)
        await self.connections.force_metadata_update()
        self._is_looking_up_leaders = False
        self._dispatch_soon()

    async def _connect_and_send(self, leader: int, batches: list[RecordBatch]) -> None:
        try:
            is_ready = await self.connections.ready(leader)
        except Exception as exc:  # noqa: BLE001 - becomes the batches' outcome
            self._request_failed(leader, batches, exc)
            return
        if is_ready:
            self._send(leader, batches)
            return
        broker = self.connections.cluster.broker_metadata(leader)
        where = f" ({broker.host}:{broker.port})" if broker else ""
        error = NodeNotReadyError(f"broker {leader}{where} cannot be reached")
        self._request_failed(leader, batches, error)

    def _send(self, leader: int, batches: list[RecordBatch]) -> None:
        """Write one request to a broker that is ready."""
        try:
            response = self._write(leader, batches)
        except Exception as exc:  # noqa: BLE001 - becomes the batches' outcome
            self._request_failed(leader, batches, exc)
        else:
            self._tasks.add(response)
            response.add_done_callback(partial(self._on_response, leader, batches))

    def _write(self, leader: int, batches: list[RecordBatch]) -> asyncio.Future[Any]:
        topics: defaultdict[str, list[tuple[int, bytearray]]] = defaultdict(list)
        for batch in batches:
            topics[batch.topic].append((batch.partition, batch.data))
        if self.is_stopped:
            raise KafkaError("not sent: the producer is closed")
        if self.before_send is not None:
            self.before_send()
        response: asyncio.Future[Any] = self.connections.produce(leader, topics)
        return response

    def _on_response(
        self, leader: int, batches: list[RecordBatch], response: asyncio.Future[Any]
    ) -> None:
        """Handle a produce response: acknowledge, retry or fail each of its batches."""
        self._tasks.discard(response)
        if response.cancelled():
            return  # halt() has failed the batches
        try:
            answer = self.connections.note_throttle(response.result(), leader)
        except Exception as exc:  # noqa: BLE001 - becomes the batches' outcome
            self._request_failed(leader, batches, exc)
            return
        by_place = {batch.place: batch for batch in batches}
        for topic, partitions in answer.topics:
            for found in partitions:
                self._handle_partition_response(by_place[topic, found[0]], found)
        self._busy.discard(leader)
        self.dispatch()

    def _request_failed(
        self, leader: int, batches: list[RecordBatch], error: Exception
    ) -> None:
        for batch in batches:
            self._judge(batch, error)
        self._busy.discard(leader)
        self._dispatch_soon()

    def _handle_partition_response(
        self, batch: RecordBatch, found: tuple[Any, ...]
    ) -> None:
        """Process one partition of a produce response."""
        _, code, offset, *_ = found
        place = batch.place
        log_end = self.log_ends.get(place)
        if code not in _ACKNOWLEDGED:
            error = _explained(found, batch)
            if log_end is not None and code == _OUT_OF_SEQUENCE:
                error = AppendUnproven(f"{batch.where}: {error}")
            self._judge(batch, error)
            return
        if log_end is not None:
            if offset < log_end:
                # The broker may have dropped it as a duplicate from an earlier run.
                seen = f"acknowledged at offset {offset}, before the end at {log_end}"
                self._judge(batch, AppendUnproven(f"{batch.where}: a batch was {seen}"))
                return
            self.log_ends[place] = offset + batch.count
        self._muted.discard(place)
        self.error_messages.pop(place, None)
        if answered := self._answers.pop(batch, None):
            answered(batch, offset)

    def _judge(self, batch: RecordBatch, error: Exception) -> None:
        """Retry a batch after a pause, or fail it and stop the producer."""
        if getattr(error, "invalid_metadata", False):
            self.connections.force_metadata_update()
        if self.is_stopped or not _is_retriable(error, batch.tries):
            self.stop_sending()
            self._fail([batch], error)
            return
        pause_s = _PAUSE_S
        if getattr(error, "errno", 0) in THROTTLED:
            pause_s = _THROTTLED_PAUSES_S[: batch.tries + 1][-1]
        batch.tries += 1
        place = batch.place
        self.error_messages[place] = error
        self._queues.setdefault(place, deque()).appendleft(batch)
        asyncio.get_running_loop().call_later(pause_s, self._unmute, place)

    def _unmute(self, place: TopicPartition) -> None:
        self._muted.discard(place)
        self._dispatch_soon()


def producer_for_checks(settings: KafkaSettings, client_id: str) -> Producer:
    """Return a producer with five-second timeouts that creates no topics."""
    changes = {
        "request_timeout_s": _CHECK_LIMIT_S,
        "delivery_timeout_s": _CHECK_LIMIT_S,
        "create_topics": False,
    }
    producer = Producer(settings.model_copy(update=changes), client_id)
    producer.start_limit_s = _CHECK_LIMIT_S
    return producer


def _resolve(
    future: asyncio.Future[int], _batch: RecordBatch, answer: int | Exception
) -> None:
    if future.done():
        return  # the caller was cancelled
    if isinstance(answer, Exception):
        future.set_exception(answer)
    else:
        future.set_result(answer)


def _is_retriable(error: Exception, tries: int) -> bool:
    """Return whether a retry may succeed."""
    if isinstance(error, kafka_errors.CorruptRecordException):
        return tries < _CORRUPT_TRIES
    if getattr(error, "errno", 0) in THROTTLED:
        return True
    # An unexpected server error leaves the outcome unknown, so retry.
    is_unknown = isinstance(error, kafka_errors.UnknownError | OSError)
    return is_unknown or getattr(error, "retriable", False)


def _explained(found: tuple[Any, ...], batch: RecordBatch) -> Exception:
    """Return the error of a rejected batch, with the broker's details.

    Since Produce version 8, the response has the index of each invalid record and the
    reason.
    """
    code, (records, text) = found[1], found[5:] or ((), None)
    error: Any = for_code(code)()
    index = None
    if records:
        index, text = records[0][0], records[0][1] or text
        error.event_id = batch.event_id(index)
        error.others = batch.positions({other for other, _ in records[1:]})
    error.event_position = batch.position(index)
    if isinstance(error, kafka_errors.UnknownError) and code != error.errno:
        text = f"error code {code} {text or ''}".rstrip()
    if text:
        error.args = (text,)
    return cast("Exception", error)
