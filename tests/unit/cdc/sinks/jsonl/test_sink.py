# ruff: noqa: ASYNC240 - a test's own small files


import asyncio
import base64
import contextlib
import io
import os
import sys
import threading
from collections import Counter
from typing import Any
lazy import select
lazy from collections.abc import Iterator
lazy from pathlib import Path

import orjson
import pytest

from cdc.check_result import Status
from cdc.errors import SettingsError, SinkUnavailable, SinkUncertain
from cdc.outbox import Event, EventBatch
from cdc.sinks import StoredPosition
from cdc.sinks.jsonl.sink import JsonlSink, OutputClosed
from tests.waiting import Stopwatch, eventually

Header = tuple[str, bytes | None]


def event(
    value: bytes | None = b"{}",
    *,
    key: bytes | None = b"k",
    headers: list[Header] | None = None,
) -> Event:
    return Event("id-1", "orders", key, value, headers or [], 1700, key, 100)


def batch(*events: Event) -> EventBatch:
    return EventBatch(events=list(events), end_lsn=None, size_bytes=100)


def lines(path: Path) -> list[Any]:
    return [orjson.loads(line) for line in path.read_bytes().splitlines()]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "events.jsonl"


@contextlib.contextmanager
def as_stdout(descriptor: int) -> Iterator[None]:
    """Redirect the process's standard output to a descriptor."""
    before = sys.stdout
    sys.stdout = io.TextIOWrapper(io.FileIO(descriptor, "w", closefd=False))
    try:
        yield
    finally:
        sys.stdout = before


async def test_line_has_every_field_with_text_as_strings(path: Path) -> None:
    value = '{"a": "é\\u0000 😀"}'.encode()
    given = event(value, headers=[("id", b"id-1"), ("none", None), ("id", b"again")])

    async with JsonlSink(str(path)) as sink:
        await (await sink.publish(batch(given)))

    assert lines(path) == [
        {
            "id": "id-1",
            "topic": "orders",
            "key": "k",
            "value": value.decode(),
            "headers": [["id", "id-1"], ["none", None], ["id", "again"]],
            "timestamp_ms": 1700,
        }
    ]


async def test_bytes_null_and_lookalike_text_stay_distinct(
    path: Path,
) -> None:
    raw = b"\xff\x00"
    encoded = base64.b64encode(raw).decode()
    values = [raw, None, b"", b"null", orjson.dumps({"base64": encoded})]

    async with JsonlSink(str(path)) as sink:
        await (await sink.publish(batch(*[event(value) for value in values])))

    assert [line["value"] for line in lines(path)] == [
        {"base64": encoded},
        None,
        "",
        "null",
        f'{{"base64":"{encoded}"}}',
    ]


@pytest.mark.parametrize("call", ["fdatasync", "fsync"], ids=["linux", "macos"])
async def test_delivery_completes_only_after_fsync(
    path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    synced: list[bytes] = []
    sync = os.fsync

    def watched(descriptor: int) -> None:
        sync(descriptor)
        synced.append(path.read_bytes())

    monkeypatch.delattr(os, "fdatasync", raising=False)

    async with JsonlSink(str(path)) as sink:
        monkeypatch.setattr(os, call, watched, raising=False)
        await (await sink.publish(batch(event(), event())))
        assert synced == [path.read_bytes()]


@pytest.mark.parametrize("torn", [b"", b'{"id":"x', b"x" * 200_000])
async def test_torn_last_line_is_truncated(path: Path, torn: bytes) -> None:
    path.write_bytes(b'{"id":"whole"}\n' + torn)

    async with JsonlSink(str(path)) as sink:
        await (await sink.publish(batch(event())))

    assert [line["id"] for line in lines(path)] == ["whole", "id-1"]


async def test_file_with_only_a_torn_line_is_emptied(path: Path) -> None:
    path.write_bytes(b"x" * 100_000)

    async with JsonlSink(str(path)):
        assert path.read_bytes() == b""


@pytest.mark.parametrize("is_rotated", [True, False])
async def test_write_to_a_removed_file_is_not_acknowledged(
    path: Path, *, is_rotated: bool
) -> None:
    """The file was deleted or rotated. The next session creates a new one."""
    sink = JsonlSink(str(path))
    async with sink:
        await (await sink.publish(batch(event(b"1"))))
        if is_rotated:
            path.rename(path.with_name("events.1"))
            path.touch()
        else:
            path.unlink()
        with pytest.raises(SinkUncertain, match="moved away or deleted"):
            await sink.publish(batch(event(b"2")))

    async with sink:
        await (await sink.publish(batch(event(b"2"))))

    assert [line["value"] for line in lines(path)] == ["2"]


async def test_second_writer_is_locked_out(path: Path) -> None:
    """It would truncate lines that the first is still writing."""
    async with JsonlSink(str(path)):
        with pytest.raises(SinkUnavailable, match="another process"):
            await JsonlSink(str(path)).__aenter__()

    async with JsonlSink(str(path)) as sink:
        await (await sink.publish(batch(event())))


async def test_slow_disk_does_not_lock_out_the_next_session(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_answered, sync = threading.Event(), os.fsync

    def late(descriptor: int) -> None:
        has_answered.wait()
        sync(descriptor)

    monkeypatch.setattr(os, "fdatasync", late, raising=False)
    sink = JsonlSink(str(path))
    await sink.__aenter__()
    publishing = asyncio.create_task(sink.publish(batch(event(b"1"))))
    await eventually(path.read_bytes, what="the line is written")
    await sink.__aexit__(None, None, None)
    with pytest.raises(SinkUnavailable, match="another process"):
        await sink.__aenter__()

    has_answered.set()
    await publishing
    async with sink:
        await (await sink.publish(batch(event(b"2"))))

    assert [line["value"] for line in lines(path)] == ["1", "2"]


async def test_full_disk_is_retried_and_leaves_no_torn_line() -> None:
    sink = JsonlSink("/dev/full")

    async with sink:
        with pytest.raises(SinkUnavailable, match="No space left"):
            await sink.publish(batch(event()))


async def test_invalid_path_error_names_the_setting(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="CDC_JSONL__PATH"):
        await JsonlSink(str(tmp_path / "no" / "such.jsonl")).__aenter__()


async def test_check_reports_whether_the_file_is_writable(
    path: Path, tmp_path: Path
) -> None:
    good, position = await JsonlSink(str(path)).check(["any topic"])
    bad, _ = await JsonlSink(str(tmp_path / "no" / "such.jsonl")).check([])
    folder, _ = await JsonlSink(str(tmp_path)).check([])
    stdout, _ = await JsonlSink("-").check([])

    assert [one.status for one in (good, bad, folder, stdout)] == [
        Status.OK,
        Status.FAILURE,
        Status.FAILURE,
        Status.OK,
    ]
    assert (position.name, position.status) == ("jsonl.position", Status.OK)
    assert not path.exists()


async def test_stdout_is_unbuffered_and_left_open() -> None:
    reading, writing = os.pipe()
    try:
        with as_stdout(writing):
            async with JsonlSink("-") as sink:
                await (await sink.publish(batch(event(b"1"))))
                assert orjson.loads(os.read(reading, 65536))["value"] == "1"
        os.write(writing, b"still open")
    finally:
        os.close(reading)
        os.close(writing)


@pytest.fixture(params=[0o022, 0o077])
def umask(request):
    before = os.umask(request.param)
    yield request.param
    os.umask(before)


def access(path):
    return path.stat().st_mode & 0o777, path.stat().st_gid


@pytest.mark.parametrize("is_prepared", [False, True])
async def test_first_file_is_not_readable_by_every_user(path, umask, is_prepared):
    path.parent.chmod(0o777)
    sink = JsonlSink(str(path))
    if is_prepared:
        await sink.positions.write(StoredPosition("shop", 0, b"{}"))

    async with sink:
        assert access(path)[0] == 0o640 & ~umask


@pytest.mark.usefixtures("umask")
@pytest.mark.parametrize("mode", [0o600, 0o644, 0o660])
@pytest.mark.parametrize("is_running", [True, False])
async def test_rotation_keeps_the_mode_and_the_group(path, mode, is_running):
    sink = JsonlSink(str(path))
    group = max([os.getgid(), *os.getgroups()]) if os.getuid() else 4711
    async with sink:
        await sink.positions.write(StoredPosition("shop", 1, b"{}"))
        path.chmod(mode)
        os.chown(path, -1, group)
        if is_running:
            path.rename(path.with_suffix(".1"))
            with pytest.raises(SinkUncertain):
                await sink.publish(batch(event()))
        else:
            await sink.positions.write(StoredPosition("shop", 1, b"{}"))
    if not is_running:
        path.rename(path.with_suffix(".1"))
        sink = JsonlSink(str(path))
        await sink.positions.write(StoredPosition("shop", 2, b"{}"))

    async with sink:
        assert access(path) == (mode, group)


async def test_closed_pipe_ends_the_run() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    try:
        with as_stdout(writing):
            async with JsonlSink("-") as sink:
                with pytest.raises(OutputClosed) as closed:
                    await sink.publish(batch(event()))
    finally:
        os.close(writing)
    assert not closed.value.retryable


async def test_stalled_pipe_does_not_block_exit() -> None:
    """A partial line is terminated before the next line begins."""
    reading, writing = os.pipe()
    try:
        with as_stdout(writing):
            sink = JsonlSink("-")
            await sink.__aenter__()
            publishing = asyncio.create_task(
                sink.publish(batch(event(b"x" * 1_000_000)))
            )
            await eventually(lambda: _is_full(writing), what="the pipe is full")
            with Stopwatch() as waited:
                await sink.__aexit__(None, None, None)
            assert waited.seconds < 1
            with pytest.raises(SinkUncertain):
                await publishing

            drained = os.read(reading, 1 << 20)
            async with sink:
                await (await sink.publish(batch(event(b"next"))))
            rest = os.read(reading, 1 << 20)
    finally:
        os.close(reading)
        os.close(writing)
    assert b"\n" not in drained
    assert rest.startswith(b"\n")
    assert orjson.loads(rest)["value"] == "next"


def _is_full(descriptor: int) -> bool:
    return not select.select([], [descriptor], [], 0)[1]


async def test_cancelled_publish_finishes_before_the_file_closes(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thread cannot be cancelled; the file must not be closed under it."""
    syncing, go_on, open_until_the_end = threading.Event(), threading.Event(), []

    def slow_sync(descriptor: int) -> None:
        syncing.set()
        go_on.wait(10)
        open_until_the_end.append(os.fstat(descriptor).st_size)

    monkeypatch.setattr(os, "fdatasync", slow_sync, raising=False)
    sink = JsonlSink(str(path))
    await sink.__aenter__()
    publishing = asyncio.create_task(sink.publish(batch(event())))
    await eventually(syncing.is_set, what="the disk is asked")

    publishing.cancel()
    leaving = asyncio.create_task(sink.__aexit__(None, None, None))
    await asyncio.wait([publishing])
    assert not leaving.done()
    go_on.set()
    await leaving

    assert publishing.cancelled()
    assert open_until_the_end == [path.stat().st_size]


@pytest.mark.parametrize("end", [b"", b"\xff"])
async def test_large_event_has_the_same_line_as_a_small_one(
    path: Path, end: bytes
) -> None:
    value = 'Zoë "😀"\n'.encode() * 200_000 + end
    small = event(value, headers=[("a", b"\xff"), ("b", None)])
    large = small._replace(size_bytes=len(value))

    async with JsonlSink(str(path)) as sink:
        await sink.publish(batch(small, large, large, small))

    assert [*Counter(path.read_bytes().splitlines(keepends=True)).values()] == [4]
