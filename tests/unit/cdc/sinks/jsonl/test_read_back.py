# ruff: noqa: ASYNC240 - a test's own small files


import asyncio
import os
import tracemalloc
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any
lazy from pathlib import Path

import orjson
import pytest

from cdc.errors import SinkUnavailable
from cdc.outbox import Event, EventBatch
from cdc.sinks.jsonl.sink import JsonlReadBack, JsonlSink


def event(event_id: str, topic: str = "orders", time_ms: int = 1000) -> Event:
    value = b"\xff\x00"  # stored as base64
    return Event(event_id, topic, b"k", value, [("id", b"x")], time_ms, b"k", 100)


async def publish(path: Path, *events: Event) -> None:
    async with JsonlSink(str(path)) as sink:
        batch = EventBatch(events=list(events), end_lsn=None, size_bytes=100)
        await (await sink.publish(batch))


async def held(path: Path, topic: str = "orders", *, since_ms: int = 0) -> list[str]:
    async with JsonlReadBack(str(path)) as read_back:
        pieces = read_back.ids(topic, since_ms=since_ms)
        return [event_id async for ids in pieces for event_id in ids]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "events.jsonl"


async def test_ids_of_one_topic_are_listed_in_order(path: Path) -> None:
    await publish(path, event("ä\n1"), event("2", "other"), event("3"))

    assert await held(path) == ["ä\n1", "3"]
    assert await held(path, "other") == ["2"]
    assert await held(path, "nobody's") == []


async def test_ids_include_every_event_since_the_given_time(path: Path) -> None:
    times = [1000, 3000, 2000, 2999, 3001]
    await publish(path, *[event(str(ms), time_ms=ms) for ms in times])

    assert await held(path, since_ms=3000) == ["3000", "3001"]
    assert len(await held(path)) == len(times)


async def test_missing_file_is_empty(path: Path) -> None:
    assert await held(path) == []


async def test_unreadable_file_is_an_error(tmp_path: Path) -> None:
    """If it counted as empty, its events would be published again."""
    with pytest.raises(SinkUnavailable, match=str(tmp_path)):
        await held(tmp_path)


async def test_pipe_is_empty_and_does_not_block(path: Path) -> None:
    os.mkfifo(path)

    assert await held(path) == []


async def test_torn_last_line_is_skipped(path: Path) -> None:
    await publish(path, event("1"))
    line: dict[str, Any] = orjson.loads(path.read_bytes())
    whole = orjson.dumps(line | {"id": "2"})

    for torn in (whole[:40], whole[:-1], whole):
        with path.open("ab") as file:
            file.write(torn)
        assert await held(path) == ["1"]
        await publish(path)


async def test_file_is_synced_before_ids_are_reported(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reported events are not resent, and the writer may have died before its fsync."""
    await publish(path, event("1"))
    synced: list[int] = []
    sync = os.fsync

    def watched(descriptor: int) -> None:
        sync(descriptor)
        synced.append(os.fstat(descriptor).st_ino)

    monkeypatch.setattr(os, "fdatasync", watched, raising=False)

    async with JsonlReadBack(str(path)) as read_back:
        async for ids in read_back.ids("orders", since_ms=0):
            assert ids == ["1"]
            assert synced == [path.stat().st_ino]


async def test_growing_file_is_read_to_its_initial_end(
    path: Path,
) -> None:
    """Otherwise a reader that is no faster than the writer would never finish."""
    await publish(path, *[event("x" * 1000) for _ in range(3000)])

    pieces = 0
    async with JsonlReadBack(str(path)) as read_back:
        async for ids in read_back.ids("orders", since_ms=0):
            pieces += 1
            assert pieces < 10
            await publish(path, *[event("y" * 1000) for _ in ids])

    assert pieces > 1


@pytest.mark.parametrize(
    "line",
    [
        b"[]",
        b"1",
        b"{}",
        b"\xff",
        b"",
        b'{"topic":"orders"}',
        b'{"topic":"orders","timestamp_ms":1}',
        b'{"id":"x","topic":"orders"}',
        b'{"id":1,"topic":"orders","timestamp_ms":1}',
        b'{"id":"x","topic":"orders","timestamp_ms":null}',
    ],
)
async def test_line_that_is_not_an_event_is_skipped(path: Path, line: bytes) -> None:
    await publish(path, event("1"))
    with path.open("ab") as file:
        file.write(line + b"\n")
    await publish(path, event("2"))

    assert await held(path) == ["1", "2"]


class BlockingExecutor(ThreadPoolExecutor):
    """Finishes each job before it is awaited, as can happen on a busy machine."""

    def submit(self, *args, **kwargs):
        future = super().submit(*args, **kwargs)
        wait([future], timeout=60)
        return future


@pytest.mark.parametrize("executor", [ThreadPoolExecutor, BlockingExecutor])
async def test_large_file_is_read_in_bounded_memory(path: Path, executor) -> None:
    asyncio.get_running_loop().set_default_executor(executor())
    line = orjson.dumps(
        {"id": "x" * 1000, "topic": "orders", "value": "v" * 6000, "timestamp_ms": 5}
    )
    with path.open("wb") as file:
        file.write((line + b"\n") * 10_000)

    async def count_events():
        async with JsonlReadBack(str(path)) as read_back:
            return sum([len(ids) async for ids in read_back.ids("orders", since_ms=0)])

    await count_events()  # or the interpreter's one-time allocations would count too
    tracemalloc.start()
    count = await count_events()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert count == 10_000
    assert peak < 8 << 20
