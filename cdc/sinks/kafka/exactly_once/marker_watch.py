"""Records which offsets hold transaction markers, before retention deletes them.

Each time the relay has written markers, it reads backwards from them to the previous
event. Counting its own markers would not do: a coordinator may repeat or skip one, and
other relays write theirs in between. The relay writes markers several times within a
topic's retention, so it sees all of them.

Delivery never waits for this. After a failure, the next markers make up for it.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Mapping
from typing import Final, NoReturn

import structlog
from aiokafka.errors import KafkaError
from aiokafka.structs import TopicPartition

from cdc.errors import CdcError
from cdc.sinks.kafka.client.fetched import batches_in
from cdc.sinks.kafka.stores.marker_ranges import Log, MarkerRanges, read_markers
lazy from cdc.sinks.kafka.client.cluster import KafkaClient
lazy from cdc.sinks.kafka.stores.positions import KafkaPositions

_READ_UNCOMMITTED: Final = 0
_MARKER_BYTES: Final = 128
"""A marker takes 78 bytes. Brokers cut off larger batches, except the first."""

_ARRIVAL_S: Final = 0.25
"""A coordinator writes its markers just after it has answered."""

_LIMIT_S: Final = 30.0
_STORED_BYTES_S: Final = 20_000
"""The most to spend on the record, which is large with thousands of partitions."""

_log = structlog.get_logger("cdc.sinks.kafka")


class MarkerWatch:
    """Keeps the stored ranges of markers up to date while :meth:`run` runs."""

    def __init__(self, client: KafkaClient, positions: KafkaPositions) -> None:
        self._client = client
        self._positions = positions
        self._stored: MarkerRanges | None = None
        self._ends: dict[TopicPartition, int | None] = {}
        self._record_ends: dict[TopicPartition, int] = {}
        self._has_work = asyncio.Event()

    def note(self, ends: Mapping[TopicPartition, int | None]) -> None:
        """Take the offset after each partition's new marker; None if it is unknown."""
        if ends:
            self._ends |= ends
            self._has_work.set()

    def note_records(self, ends: Mapping[TopicPartition, int]) -> None:
        """Take offsets that are known to follow a record, which is not read again."""
        self._record_ends |= ends

    async def run(self) -> NoReturn:
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            ends, self._ends = self._ends, {}
            try:
                async with asyncio.timeout(2 * _LIMIT_S):
                    document = await self._updated(ends)
                await self._positions.write_markers(document)
            except (CdcError, TimeoutError) as exc:
                _log.info("markers_not_recorded", reason=str(exc) or "no answer")
            else:
                await asyncio.sleep(len(document) / _STORED_BYTES_S)

    async def _updated(self, marked: Mapping[TopicPartition, int | None]) -> bytes:
        """Return the document, with the markers that lead up to these offsets."""
        if self._stored is None:
            self._stored = await read_markers(self._client, self._positions.name)
        stored, topics = self._stored, self._positions.offsets.topics
        logs = {
            place: Log(place.topic, topics[place.topic].topic_id, place.partition)
            for place in marked
            if place.topic in topics
        }
        ends = {place: end for place in logs if (end := marked[place]) is not None}
        if unknown := logs.keys() - ends.keys():
            await asyncio.sleep(_ARRIVAL_S)
            ends |= await self._client.poll_high_watermarks(unknown)
        for place, start in (await self._starts(stored, logs, ends)).items():
            if start < ends[place]:
                stored.add(logs[place], range(start, ends[place]))
        stored.ranges = {
            log: ranges
            for log, ranges in stored.ranges.items()
            if log.topic in topics and topics[log.topic].topic_id == log.topic_id
        }
        return stored.document()

    async def _starts(
        self,
        stored: MarkerRanges,
        logs: Mapping[TopicPartition, Log],
        ends: Mapping[TopicPartition, int],
    ) -> dict[TopicPartition, int]:
        """Return how far back from each end only markers were seen."""
        starts, moved = dict(ends), list(ends)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_LIMIT_S):
                while moved:
                    for place in moved:
                        starts[place] = stored.start_before(logs[place], starts[place])
                    moved = await self._markers_at(
                        {
                            place: starts[place] - 1
                            for place in moved
                            if starts[place] not in (0, self._record_ends.get(place))
                        }
                    )
                    for place in moved:
                        starts[place] -= 1
        return starts

    async def _markers_at(
        self, offsets: Mapping[TopicPartition, int]
    ) -> list[TopicPartition]:
        """Return the partitions that show a marker at their given offset."""
        leader_of = self._client.connections.cluster.leader_for_partition
        requests: defaultdict[int, dict[str, list[tuple[int, int, int]]]]
        requests, found = defaultdict(dict), []
        for place, offset in offsets.items():
            if (leader := leader_of(place)) is not None:
                wanted = place.partition, offset, _MARKER_BYTES
                requests[leader].setdefault(place.topic, []).append(wanted)
        for leader, topics in requests.items():
            with contextlib.suppress(KafkaError, OSError):
                answer = await self._client.fetch(
                    leader, list(topics.items()), _READ_UNCOMMITTED, wait_ms=0
                )
                found += [
                    place
                    for topic, partitions in answer.topics
                    for number, *_, data in partitions
                    if _is_marker(data, offsets[place := TopicPartition(topic, number)])
                ]
        return found


def _is_marker(data: bytes | None, offset: int) -> bool:
    # Where compaction has removed the offset, the data starts with a later batch.
    batch = next(batches_in(data or b""), None)
    return batch is not None and batch.is_control and batch.next_offset == offset + 1
