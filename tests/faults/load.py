"""Generates write load, and checks the published records against it afterwards."""

import asyncio
import json
import logging
import random
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol, Self
lazy from collections.abc import AsyncIterator

import psycopg

from tests.waiting import eventually

WRITERS = 4
KEYS = 20
ROWS = 5
MOST_ROWS = 20
PAUSE_S = 0.015
"""Four writers of five rows each: about a thousand events a second."""

_log = logging.getLogger(__name__)

# One statement per transaction, since the writers share the CPUs with the relay.
INSERT = (
    "INSERT INTO public.outbox (aggregatetype, aggregateid, type, payload)"
    " SELECT 'o', key, 't', payload"
    " FROM unnest(%s::text[], %s::json[]) AS line (key, payload)"
    " RETURNING id::text"
)


@dataclass(slots=True)
class Load:
    """Writers that keep committing through every server fault.

    A commit whose response was lost may have succeeded, so its events are allowed but
    not required. Each key has a single writer, which fixes its commit order.

    Attributes:
        pause_s: each writer's pause between two transactions.
        committed: maps an event id to its key and its number within that key.
        uncertain: the ids of events whose commit outcome is unknown.

    """

    dsn: str
    pause_s: float = PAUSE_S
    committed: dict[str, tuple[str, int]] = field(default_factory=dict)
    uncertain: set[str] = field(default_factory=set)
    _is_stopping: bool = False
    _counts: list[int] = field(default_factory=lambda: [0] * WRITERS)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Write during the block; a later block continues the same load."""
        self._is_stopping = False
        async with asyncio.TaskGroup() as group:
            for number in range(WRITERS):
                group.create_task(self._write(number))
            try:
                yield self
            finally:
                self._is_stopping = True

    async def _write(self, writer: int) -> None:
        counts = self._counts
        while not self._is_stopping:
            try:
                async with await psycopg.AsyncConnection.connect(self.dsn) as link:
                    while not self._is_stopping:
                        await self._transaction(link, writer, counts[writer])
                        counts[writer] += 1
                        await asyncio.sleep(self.pause_s)
            except psycopg.Error:
                counts[writer] += 1
                await asyncio.sleep(0.1)

    async def _transaction(
        self, link: psycopg.AsyncConnection[Any], writer: int, count: int
    ) -> None:
        rows = self._rows(writer, count)
        payloads = [self._payload(number) for _, number in rows]
        cursor = await link.execute(INSERT, ([key for key, _ in rows], payloads))
        ids = [event_id for (event_id,) in await cursor.fetchall()]
        written = dict(zip(ids, rows, strict=True))
        self.uncertain.update(written)
        await link.commit()
        self.uncertain.difference_update(written)
        self.committed |= written

    def _rows(self, writer: int, count: int) -> list[tuple[str, int]]:
        """Return a transaction's keys and numbers; numbers increase per key."""
        key = f"w{writer}-{count % KEYS}"
        return [(key, count * ROWS + row) for row in range(ROWS)]

    def _payload(self, number: int) -> str:
        """Return a payload that contains the row's number."""
        return json.dumps(number)

    async def grown_by(self, count: int, deadline_s: float = 60.0) -> None:
        """Wait until ``count`` more events are committed."""
        target = len(self.committed) + count
        await eventually(
            lambda: len(self.committed) >= target, deadline_s, what="the load goes on"
        )


class MixedLoad(Load):
    """Transactions of 1 to 20 rows, with several keys in each."""

    def _rows(self, writer: int, count: int) -> list[tuple[str, int]]:
        chance = random.Random(f"{writer} {count}")  # noqa: S311 - rows, not secrets
        return [
            (f"w{writer}-{chance.randrange(KEYS)}", count * MOST_ROWS + row)
            for row in range(chance.randint(1, MOST_ROWS))
        ]


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """A summary of what a consumer read.

    Attributes:
        committed: the events that are known to have been committed.
        repeats: the number of duplicate records.
        replays: the most times that any key's records went back to an earlier event.

    """

    committed: int
    repeats: int
    replays: int


class Reader(Protocol):
    """Reads records from a broker."""

    async def read_to_end(self, name: str, deadline_s: float, /) -> list[Any]:
        """Return every record of a topic, or every message of a queue."""
        ...


async def outcome(load: Load, topics: Reader, topic: str) -> Outcome:
    """Read the whole topic, and compare it with what was committed.

    Asserts that no event is missing, that no uncommitted event appears, that each key's
    first copies are in commit order, that a duplicate is identical to its original, and
    that a replay continues without skipping an event.
    """

    async def everything() -> list[Any]:
        records = await topics.read_to_end(topic, 60.0)
        missing = load.committed.keys() - {_id(record) for record in records}
        assert not missing, f"{len(missing)} of {len(load.committed)} missing"
        return records

    records = await eventually(everything, 60.0, what="every committed event arrives")
    histories: dict[bytes, _History] = {}
    for record in records:
        event_id = _id(record)
        assert event_id in load.committed or event_id in load.uncertain
        history = histories.setdefault(record.key, _History())
        has_gap = history.add(event_id, record)
        assert not has_gap, "a replay left something out"
    first = sum(len(history.places) for history in histories.values())
    found = Outcome(
        committed=len(load.committed),
        repeats=len(records) - first,
        replays=max(history.replays for history in histories.values()),
    )
    _log.info("%s", found)
    return found


@dataclass(slots=True)
class _History:
    """The records of one key, in partition order."""

    first: list[Any] = field(default_factory=list)
    places: dict[str, int] = field(default_factory=dict)
    place: int = -1
    replays: int = 0

    def add(self, event_id: str, record: Any) -> bool:
        """Add the next record; return whether it skips events seen earlier."""
        place = self.places.setdefault(event_id, len(self.first))
        has_gap = place > self.place + 1
        if place == len(self.first):
            if self.first:
                assert int(self.first[-1].value) < int(record.value), "out of order"
            self.first.append(record)
        else:
            again = self.first[place]
            assert (record.value, record.headers) == (again.value, again.headers)
            self.replays += place <= self.place
        self.place = place
        return has_gap


def _id(record: Any) -> str:
    return str(dict(record.headers)["id"].decode())
