"""The replication stream over a real connection."""

import asyncio
import time
lazy from collections.abc import Awaitable, Callable

import pytest
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from cdc.errors import CdcError, DecodingFailed, StreamLost
from cdc.sources.slot.streaming.stream import ReplicationStream
from cdc.sources.slot.streaming.stream_errors import server_error
from cdc.wal import pgoutput
from tests.servers.certificates import make_certificate
from tests.waiting import eventually
from walferry_base.lsn import ZERO, Lsn
from walferry_base.postgres import Target, connect
lazy from tests.servers.postgres import Source
lazy from tests.servers.proxy import Proxy


async def test_idle_server_is_pinged_and_a_blackhole_is_detected(
    source_of: Callable[..., Awaitable[Source]],
    proxy: Callable[..., Awaitable[Proxy]],
) -> None:
    """An idle walsender that receives status updates can stay silent for hours."""
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    between = await proxy(*source.host_and_port)
    target = Target(dsn=SecretStr(source.dsn_through(between)))
    loop = asyncio.get_running_loop()

    async with ReplicationStream(
        await connect(target, replication=True),
        publication="walferry",
        status_interval_s=0.2,
        silence_timeout_s=1.0,
    ) as stream:
        await stream.start(source.slot, pgoutput.options("walferry"), at=ZERO)
        began = loop.time()

        def has_outlived_its_limit() -> bool:
            assert not stream.ended.is_set(), stream.failure
            return loop.time() - began > 3.0

        await eventually(has_outlived_its_limit, 10.0)

        between.stall()
        await eventually(stream.ended.is_set, 10.0, what="the dead line is left")
        while stream.failure is None or stream._buffer.frames:
            await stream.read()
        with pytest.raises(StreamLost, match="no data"):
            await stream.read()


@pytest.mark.parametrize(
    ("sqlstate", "error"),
    [("53100", StreamLost), ("57014", StreamLost), ("54000", DecodingFailed)],
)
async def test_only_errors_caused_by_a_transaction_are_decoding_failures(
    source_of: Callable[..., Awaitable[Source]], sqlstate: str, error: type[CdcError]
) -> None:
    """Only for the last of these is the operator told to skip a transaction."""
    source = await source_of()
    connection = await source.open()
    raising = f"DO $$BEGIN RAISE 'why' USING ERRCODE = '{sqlstate}'; END$$"

    result = connection.pgconn.exec_(raising.encode())

    assert type(server_error(result)) is error


async def test_stream_survives_single_byte_reads(
    source_of: Callable[..., Awaitable[Source]],
    proxy: Callable[..., Awaitable[Proxy]],
) -> None:
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    await source.insert_event("order", "k", payload="x" * 300)
    between = await proxy(*source.host_and_port)
    target = Target(dsn=SecretStr(source.dsn_through(between)))
    decoder = pgoutput.Decoder()
    kinds = []

    async with ReplicationStream(
        await connect(target, replication=True), publication="walferry"
    ) as stream:
        between.chunk(1)
        await stream.start(source.slot, pgoutput.options("walferry"), at=ZERO)
        async with asyncio.timeout(20):
            while "Commit" not in kinds:
                kinds += [
                    type(decoder.decode(frame)).__name__
                    for frame in await stream.read()
                    if isinstance(frame, bytes)
                ]

    assert kinds[-4:] == ["Begin", "Relation", "Insert", "Commit"]


@pytest.mark.parametrize("sslmode", ["disable", "require"])
async def test_commits_of_other_tables_delay_neither_an_event_nor_the_position(
    source_of, private_postgres, tmp_path, monkeypatch, sslmode
):
    server = None
    if sslmode == "require":
        server, certificate = private_postgres("15"), make_certificate(tmp_path)
        server.set(
            ssl="on",
            ssl_cert_file=str(server.put("server.crt", certificate.chain)),
            ssl_key_file=str(server.put("server.key", certificate.key)),
        )
        await asyncio.to_thread(server.restart)
    source = await source_of("15", "pgoutput", server=server)
    await source.create_outbox()
    await source.execute("CREATE TABLE other (i int)")
    dsn = make_conninfo(source.dsn, sslmode=sslmode)
    connection = await connect(Target(dsn=SecretStr(dsn)), replication=True)

    async with ReplicationStream(connection, publication="walferry") as stream:

        async def read_until(is_wanted):
            async with asyncio.timeout(20):
                while not any(map(is_wanted, await stream.read())):
                    pass

        async def is_idle_after_another_commit():
            await source.execute("INSERT INTO other VALUES (1)")
            return stream._idle_reads >= 3

        await stream.start(source.slot, pgoutput.options("walferry"), at=ZERO)
        await eventually(is_idle_after_another_commit)
        before = Lsn.parse(await source.value("SELECT pg_current_wal_lsn()::text"))
        await source.execute("INSERT INTO other VALUES (1)")
        await read_until(lambda frame: getattr(frame, "wal_end", ZERO) > before)

        # From here on, no timer can stand in for the socket.
        monkeypatch.setattr("cdc.sources.slot.streaming.stream._IDLE_READ_S", 3600.0)
        await eventually(is_idle_after_another_commit)
        await eventually(lambda: stream._read_at > time.monotonic() + 60)
        await eventually(is_idle_after_another_commit)
        await source.insert_event()
        received = []
        await read_until(lambda frame: received.append(frame) or frame[:1] == b"C")

    kinds = [frame[:1] for frame in received if isinstance(frame, bytes)]
    assert kinds == [b"B", b"R", b"I", b"C"]


async def test_keepalive_that_arrives_with_a_commit_is_passed_on_later(source_of):
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    target = Target(dsn=SecretStr(source.dsn))

    async with ReplicationStream(
        await connect(target, replication=True), publication="walferry"
    ) as stream:
        await stream.start(source.slot, pgoutput.options("walferry"), at=ZERO)
        await source.insert_event()
        end = Lsn.parse(await source.value("SELECT pg_current_wal_lsn()::text"))
        received = []
        async with asyncio.timeout(20):
            while not received or getattr(received[-1], "wal_end", ZERO) < end:
                received += await stream.read()

    assert [frame[:1] for frame in received if isinstance(frame, bytes)][-1] == b"C"


async def test_broken_socket_is_unwatched_before_its_descriptor_can_be_reused(
    source_of,
):
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    loop, was_watched = asyncio.get_running_loop(), []

    class Observed(ReplicationStream):
        def _on_readable(self):
            super()._on_readable()
            if self.failure is not None:
                was_watched.append(loop.remove_reader(self._descriptor))

    connection = await connect(Target(dsn=SecretStr(source.dsn)), replication=True)
    async with Observed(connection, publication="walferry") as stream:
        await stream.start(source.slot, pgoutput.options("walferry"), at=ZERO)
        await source.insert_event("order", "1")
        await stream.read()
        await source.execute(
            "SELECT pg_terminate_backend(%s)", connection.info.backend_pid
        )
        await eventually(stream.ended.is_set, what="the stream ends")

    # Empty if a timed read met the error first.
    assert True not in was_watched
    assert isinstance(stream.failure, StreamLost)
