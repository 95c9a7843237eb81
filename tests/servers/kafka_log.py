"""Reads a topic's raw log: every record, committed or not, with its producer."""

import asyncio
from dataclasses import dataclass
from typing import Any, Self

from aiokafka.client import AIOKafkaClient
from aiokafka.errors import KafkaError, NoError, for_code
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.record.memory_records import MemoryRecords
from aiokafka.structs import TopicPartition

from tests.waiting import eventually

_READ_UNCOMMITTED = 0
_PIECE_BYTES = 4 << 20


@dataclass(frozen=True, slots=True)
class LogRecord:
    """A record, or a transaction marker, which has neither key nor headers."""

    partition: int
    offset: int
    producer_id: int
    epoch: int
    key: bytes | None
    value: bytes | None
    headers: dict[str, bytes]

    @property
    def event_id(self) -> str:
        """The event's id; empty for a marker."""
        return self.headers.get("id", b"").decode()

    def __str__(self) -> str:
        position = self.headers.get("cdc.position", b"").decode()
        return (
            f"partition {self.partition} offset {self.offset}"
            f" producer {self.producer_id} epoch {self.epoch}"
            f" {position} {self.event_id or 'marker'}"
        )


class TopicLog:
    """Reads a topic incrementally, like a ``read_uncommitted`` consumer.

    ``records`` holds what has been read so far, one partition after another.
    """

    def __init__(self, bootstrap_servers: str, topic: str) -> None:
        self._client: Any = AIOKafkaClient(bootstrap_servers=bootstrap_servers)
        self._topic = topic
        self._reading = asyncio.Lock()
        self.begin_again()

    async def __aenter__(self) -> Self:
        await self._client.bootstrap()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self._client.close()

    def begin_again(self) -> None:
        """Start over, after the topic was recreated or its leaders changed."""
        self.records: list[LogRecord] = []
        self._next: dict[int, int] = {}

    async def read(self, deadline_s: float = 60.0) -> list[LogRecord]:
        """Read up to the current log end, and return all records so far."""

        async def is_at_end() -> bool:
            await self._client.set_topics([self._topic])
            await self._client.force_metadata_update()
            partitions = self._client.cluster.partitions_for_topic(self._topic)
            assert partitions, f"topic {self._topic} is not there"
            for partition in sorted(partitions):
                while not await self._read_piece(partition):
                    pass
            return True

        async with self._reading:
            await eventually(is_at_end, deadline_s, what=f"{self._topic} is read")
        return self.records

    async def _read_piece(self, partition: int) -> bool:
        """Fetch once from a partition; return whether its end was reached."""
        at = self._next.setdefault(partition, 0)
        place = TopicPartition(self._topic, partition)
        leader = self._client.cluster.leader_for_partition(place)
        assert leader is not None
        assert leader >= 0, f"{place} has no leader"
        wanted = [(self._topic, [(partition, at, _PIECE_BYTES)])]
        request = FetchRequest(0, 0, _PIECE_BYTES, _READ_UNCOMMITTED, wanted)
        try:
            answer = await self._client.send(leader, request)
        except (KafkaError, OSError) as exc:
            raise AssertionError(f"{place}: {exc!r}") from exc
        _, code, end, *_, data = answer.topics[0][1][0]
        assert for_code(code) is NoError, f"{place}: {for_code(code)}"
        self._take(partition, data or b"")
        return bool(self._next[partition] >= end)

    def _take(self, partition: int, data: bytes) -> None:
        batches = MemoryRecords(data)
        while (batch := batches.next_batch()) is not None:
            who = batch.producer_id, batch.producer_epoch
            for record in batch:
                what = record.key, record.value
                if batch.is_control_batch:
                    what = None, None
                headers = dict(record.headers)
                found = LogRecord(partition, record.offset, *who, *what, headers)
                self.records.append(found)
            self._next[partition] = batch.next_offset
