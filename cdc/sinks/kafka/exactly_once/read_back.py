"""Reads the records that earlier runs of this relay wrote to Kafka.

Each partition is read up to its *fencing marker*: the transaction marker that this run
wrote there to shut out the earlier producers (see ``fence``). Reaching the marker
proves both halves of exactly-once delivery: everything those producers wrote has been
read, and the broker rejects anything they send later.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from aiokafka.errors import (
    KafkaError,
    NoError,
    OffsetOutOfRangeError,
    TopicAuthorizationFailedError,
    UnsupportedCodecError,
    for_code,
)
from aiokafka.structs import TopicPartition

from cdc.sinks.kafka.client.cluster import BEGINNING
from cdc.sinks.kafka.client.errors import Superseded
from cdc.sinks.kafka.client.fetched import batches_in

if TYPE_CHECKING:
    from collections.abc import Collection

    from cdc.sinks.kafka.client.cluster import KafkaClient
    from cdc.sinks.kafka.exactly_once.fence import Fence
    from cdc.sinks.kafka.exactly_once.published_events import PublishedEvents

_READ_UNCOMMITTED: Final = 0
_PARTITION_BYTES: Final = 1 << 20
_WAIT_MS: Final = 500
_PAUSE_S: Final = 0.1
_NO_LEADER: Final = -1


class ReadBack:
    """Finds the events that earlier runs of this relay have written to Kafka.

    Each partition is read up to the transaction marker that fenced those runs.

    Args:
        producer_ids: this relay's earlier producer ids.
        published: collects the events that are found.

    Attributes:
        denied: topics that we may not read.
        compressed: topics that the broker compresses with a codec that is not
            installed.
        deleted: partitions that lost records to retention or compaction before they
            could be read.
        truncated: topics with a partition that ends before the offset at which the read
            was to start.
        ends: the offset after the marker, for each partition that was read.
        unread_ends: high watermarks of the partitions that cannot be read.

    """

    def __init__(
        self,
        client: KafkaClient,
        fence: Fence,
        producer_ids: Collection[int],
        published: PublishedEvents,
    ) -> None:
        self._client = client
        self._fence = fence
        self._producer_ids = {fence.producer_id, *producer_ids}
        self._published = published
        self.denied: set[str] = set()
        self.compressed: set[str] = set()
        self.deleted: set[TopicPartition] = set()
        self.truncated: set[str] = set()
        self.ends: dict[TopicPartition, int] = {}
        self.unread_ends: dict[TopicPartition, int] = {}

    async def run(self, unread: dict[TopicPartition, int], *, limit_s: float) -> None:
        """Read each partition up to the transaction marker that this run wrote there.

        Stops after ``limit_s``, even if some markers have not been found.

        ``unread`` has the next offset of each partition. It is updated in place, and
        finished partitions are removed. Raises Superseded on finding a marker from a
        later run of the relay.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                while unread:
                    await self._read_leaders(unread)

    async def _read_leaders(self, unread: dict[TopicPartition, int]) -> None:
        """Fetch the unread partitions from all of their leader brokers concurrently.

        Returns when each broker has been read to the end or has failed.
        """
        leader_of = self._client.connections.cluster.leader_for_partition
        leaders: defaultdict[int, list[TopicPartition]] = defaultdict(list)
        for place in unread:
            leader = leader_of(place)
            leaders[_NO_LEADER if leader is None else leader].append(place)
        leaderless = leaders.pop(_NO_LEADER, [])
        results = await asyncio.gather(
            *(self._read_leader(*leader, unread) for leader in leaders.items()),
            return_exceptions=True,
        )
        for result in results:
            if isinstance(result, BaseException):
                raise result
        if leaderless or not all(results):
            await asyncio.sleep(_PAUSE_S)
            await self._client.connections.force_metadata_update()

    async def _read_leader(
        self,
        leader: int,
        places: list[TopicPartition],
        unread: dict[TopicPartition, int],
    ) -> bool:
        """Read the partitions of one leader; return False after any error."""
        while places := [place for place in places if place in unread]:
            topics: defaultdict[str, list[tuple[int, int, int]]] = defaultdict(list)
            for place in places:
                wanted = place.partition, unread[place], _PARTITION_BYTES
                topics[place.topic].append(wanted)
            try:
                answer = await self._client.fetch(
                    leader, list(topics.items()), _READ_UNCOMMITTED, wait_ms=_WAIT_MS
                )
            except (KafkaError, OSError):
                return False
            # Process every partition, or one that keeps failing would hide the later
            # ones.
            taken = [
                await self._take(TopicPartition(topic, partition), code, data, unread)
                for topic, partitions in answer.topics
                for partition, code, *_, data in partitions
            ]
            if not all(taken):
                return False
        return True

    async def _take(
        self,
        place: TopicPartition,
        code: int,
        data: bytes | None,
        unread: dict[TopicPartition, int],
    ) -> bool:
        """Process one partition of a fetch response; return False after an error."""
        error = for_code(code)
        if error is OffsetOutOfRangeError:
            beginning = await self._client.offset(
                place.topic, place.partition, BEGINNING
            )
            if beginning > unread[place]:
                self.deleted.add(place)
                self._published.incomplete.add(place.topic)
            else:
                self.truncated.add(place.topic)
            unread[place] = beginning
        elif error is TopicAuthorizationFailedError:
            self.unread_ends |= await self._client.high_watermarks([place])
            self.denied.add(place.topic)
            del unread[place]
        elif error is NoError:
            try:
                self._scan(place, data or b"", unread)
            except UnsupportedCodecError:
                self.unread_ends |= await self._client.high_watermarks([place])
                self.compressed.add(place.topic)
                del unread[place]
        else:
            return False
        return True

    def _scan(
        self, place: TopicPartition, data: bytes, unread: dict[TopicPartition, int]
    ) -> None:
        """Collect the records that this relay's earlier runs wrote, from fetched data.

        The partition is finished at the transaction marker with this run's producer id
        and epoch. Kafka rejects writes from earlier runs after that marker, so there is
        nothing more to find. Raises Superseded at a marker with a higher epoch.
        """
        fence = self._fence
        for batch in batches_in(data):
            if batch.next_offset - batch.record_count > unread[place]:
                self.deleted.add(place)
                self._published.incomplete.add(place.topic)
                self._published.compacted.add(place.topic)
            if batch.producer_id == fence.producer_id and batch.is_control:
                if batch.epoch > fence.epoch:
                    raise Superseded(
                        f"topic {place.topic}, partition {place.partition}: a later"
                        " start of this relay has taken over"
                    )
                if batch.epoch == fence.epoch:
                    self.ends[place] = batch.next_offset
                    del unread[place]
                    return
            elif batch.producer_id in self._producer_ids and not batch.is_control:
                for record in batch.records():
                    self._published.add(record, *place)
            unread[place] = batch.next_offset
