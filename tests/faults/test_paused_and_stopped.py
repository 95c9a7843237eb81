"""Paused reading neither blocks a server shutdown nor counts as a dead connection."""

import asyncio
import time
lazy from collections.abc import Awaitable, Callable, Iterator

import pytest
from pydantic import SecretStr

from cdc.errors import StreamLost
from cdc.sources.slot.streaming import frame_buffer
from cdc.sources.slot.streaming.stream import ReplicationStream
from cdc.testing import FaultScript, MemorySink
from cdc.wal import frames, pgoutput
from tests.relays.in_process import relay_source, running
from tests.servers.postgres_template import TemplatePostgres
from tests.waiting import eventually
from walferry_base.lsn import ZERO
from walferry_base.postgres import Target, connect
lazy from cdc.local import LocalPostgres
lazy from cdc.sources.slot.streaming.session import SlotSession
lazy from tests.servers.postgres import Source

pytestmark = [pytest.mark.postgres, pytest.mark.faults]

STOP_LIMIT_S = 45.0


@pytest.fixture
def server() -> Iterator[LocalPostgres]:
    with TemplatePostgres("18") as running_server:
        yield running_server


def is_paused(stream: ReplicationStream | None) -> bool:
    return stream is not None and not stream._is_watched and not stream.ended.is_set()


async def fill(source: Source, mebibytes: int) -> None:
    """Commit more than the window, the relay's buffer and both sockets can hold."""
    await source.execute(
        "INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload)"
        " SELECT gen_random_uuid(), 'order', n::text, 'Placed',"
        " to_jsonb(repeat('x', 100000)) FROM generate_series(1, %s) AS n",
        10 * mebibytes,
    )


async def test_paused_connection_is_not_considered_dead(
    source_of: Callable[..., Awaitable[Source]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Time spent not reading does not count as silence."""
    monkeypatch.setattr(frame_buffer, "BUFFER_BYTES", 1)
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    await fill(source, 1)
    target = Target(dsn=SecretStr(source.dsn))

    async with ReplicationStream(
        await connect(target, replication=True),
        publication="walferry",
        status_interval_s=0.1,
    ) as stream:
        await stream.start(source.slot, pgoutput.options("walferry"), at=ZERO)
        await eventually(lambda: is_paused(stream), 10.0, what="reading is paused")
        # Any earlier, a walsender that starts slowly would count as silent.
        stream._silence_timeout_s = 0.5
        paused_at = time.monotonic()

        def was_paused_for_long() -> bool:
            assert is_paused(stream), stream.failure
            return time.monotonic() - paused_at > 2.0

        await eventually(was_paused_for_long, 10.0)
        assert await stream.read()


@pytest.mark.parametrize(
    ("seconds", "is_stopping", "ends"),
    [(4.0, True, False), (6.0, True, True), (20.0, False, False), (31.0, False, True)],
)
async def test_monitoring_timeout_ends_the_stream_only_while_reading_is_paused(
    source_of: Callable[..., Awaitable[Source]],
    monkeypatch: pytest.MonkeyPatch,
    seconds: float,
    is_stopping: bool,  # noqa: FBT001 - a column of the table above
    ends: bool,  # noqa: FBT001 - likewise
) -> None:
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    target = Target(dsn=SecretStr(source.dsn))

    async with ReplicationStream(
        await connect(target, replication=True), publication="walferry"
    ) as stream:
        await stream.start(source.slot, pgoutput.options("walferry"), at=ZERO)
        await eventually(lambda: stream._is_watched, 10.0, what="it reads")
        stream.note_unresponsive(60.0, is_stopping=True)
        assert stream.failure is None

        monkeypatch.setattr(frame_buffer, "BUFFER_BYTES", 1)
        await fill(source, 1)
        await eventually(lambda: is_paused(stream), 10.0, what="reading is paused")
        stream.note_unresponsive(seconds, is_stopping=is_stopping)

        assert (stream.failure is not None) is ends
        if ends:
            await eventually(stream.ended.is_set, 10.0, what="the line is left")


async def test_server_can_stop_while_the_sink_is_stalled(
    server: LocalPostgres,
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """Its walsender waits until everything is read, which could take hours."""
    source = await source_of("18", "pgoutput", server=server)
    await source.create_outbox()
    sink = MemorySink(FaultScript(hold={0}))

    async def stopped() -> None:
        async with running(relay_source(source, window_bytes=1 << 20), sink) as session:
            await fill(source, 20)
            await eventually(
                # Reading also pauses briefly before the first batch.
                lambda: window_is_full(session) and is_paused(_stream_of(session)),
                20.0,
                what="reading is paused because the window is full",
            )
            await asyncio.wait_for(asyncio.to_thread(server.stop), STOP_LIMIT_S)

    with pytest.raises(StreamLost, match="this connection is not read"):
        await stopped()
    server.start()


async def test_internal_error_ends_the_stream_without_hanging(
    source_of: Callable[..., Awaitable[Source]], monkeypatch: pytest.MonkeyPatch
) -> None:
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    target = Target(dsn=SecretStr(source.dsn))

    def without_memory(_frame: bytes) -> None:
        raise MemoryError

    monkeypatch.setattr(frames, "parse", without_memory)
    async with ReplicationStream(
        await connect(target, replication=True), publication="walferry"
    ) as stream:
        await stream.start(source.slot, pgoutput.options("walferry"), at=ZERO)
        async with asyncio.timeout(20):
            with pytest.raises(StreamLost, match="MemoryError"):
                await stream.read()


def window_is_full(session: SlotSession) -> bool:
    return session._pipeline is not None and session._pipeline._window.is_full


def _stream_of(session: SlotSession) -> ReplicationStream | None:
    stream = session.stream
    assert stream is None or isinstance(stream, ReplicationStream)
    return stream
