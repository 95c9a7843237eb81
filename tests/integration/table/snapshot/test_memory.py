"""A table of any size is read in bounded memory, and reading can stop at any time."""

import asyncio
import time
from contextlib import aclosing
from pathlib import Path
lazy from collections.abc import Awaitable, Callable

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from cdc.outbox import Columns
from cdc.parking.log import RejectedEvent
from cdc.table.snapshot.bounds import Bounds
from cdc.table.snapshot.reader import open_snapshot
from tests.integration.table.snapshot.snapshots import events_of, keys, opened
from tests.relays.in_process import relay_source
from tests.servers.certificates import make_certificate
from tests.waiting import eventually
from walferry_base.errors import ServerUnavailable
from walferry_base.postgres import Connection, connect
lazy from cdc.local import LocalPostgres
lazy from cdc.relay.config import RelayConfig
lazy from tests.servers.postgres import Source

MB = 1 << 20


def memory_bytes(field: str) -> int:
    """Return a field of /proc/self/status: VmRSS is current, and VmHWM the peak."""
    for line in Path("/proc/self/status").read_text().splitlines():
        name, _, value = line.partition(":")
        if name == field:
            return int(value.split()[0]) * 1024
    raise AssertionError(f"no {field}")


def forget_peak() -> int:
    """Reset the peak memory, and return the current usage."""
    Path("/proc/self/clear_refs").write_text("5")
    return memory_bytes("VmRSS")


async def pass_through(relay: RelayConfig) -> tuple[int, int, int]:
    """Read and discard all rows; return their count, size and largest piece."""
    count = size_bytes = biggest = 0
    async with opened(relay) as snapshot:
        reading = snapshot.events(relay.source, relay.mapping, Bounds(), run_id="r")
        async for piece in reading:
            count += len(piece)
            weight = sum(len(event.value or b"") for event in piece)
            size_bytes += weight
            biggest = max(biggest, weight)
    return count, size_bytes, biggest


async def fill(source: Source, count: int, payload: str) -> None:
    await source.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
        f" SELECT 'order', n, 'x', {payload} FROM generate_series(1, {count}) AS n"
    )


async def test_large_table_is_read_in_little_memory(plain: Source) -> None:
    await fill(plain, 50_000, "to_jsonb(repeat('y', 1200))")
    relay = relay_source(plain)

    before = forget_peak()
    count, size_bytes, biggest = await pass_through(relay)

    assert count == 50_000
    assert size_bytes > 60_000_000
    assert biggest < 2 * MB
    assert memory_bytes("VmHWM") - before < 20 * MB


async def test_large_rows_after_small_ones_are_read_in_bounded_memory(
    plain: Source,
) -> None:
    """A piece's worth of small rows is followed by the same number of large ones."""
    await fill(plain, 12_000, "to_jsonb(n)")
    await fill(plain, 300, f"to_jsonb(repeat('y', {MB}))")
    relay = relay_source(plain)

    before = forget_peak()
    count, size_bytes, biggest = await pass_through(relay)

    assert count == 12_300
    assert size_bytes > 300 * MB
    assert biggest < 3 * MB
    assert memory_bytes("VmHWM") - before < 30 * MB


async def test_rows_of_any_size_are_intact(plain: Source) -> None:
    sizes = [0, 1, 8191, 8192, 16 << 10, 5 * MB, 0, 3, 20 * MB, 1, MB - 1, MB, MB + 1]
    for size in sizes:
        await plain.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
            f" VALUES ('order', '{size}', 'x', to_jsonb(repeat('é', {size})))"
        )
    relay = relay_source(plain)

    async with opened(relay) as snapshot:
        events = await events_of(snapshot, relay, Bounds(), piece_bytes=1)

    assert keys(events) == [str(size) for size in sizes]
    for event in events:
        assert event.value == ('"' + "é" * int(event.key or b"") + '"').encode()


async def first_piece(connection: Connection, relay: RelayConfig) -> None:
    async with open_snapshot(connection, None) as snapshot:
        reading = snapshot.events(relay.source, relay.mapping, Bounds(), run_id="r")
        async for piece in reading:
            assert piece
            return


@pytest.mark.parametrize("payload_bytes", [10, 100_000])
async def test_reading_can_stop_immediately(plain: Source, payload_bytes: int) -> None:
    """Closing does not wait for the remaining rows, and frees the server."""
    await fill(plain, 3000, f"to_jsonb(repeat('y', {payload_bytes}))")
    relay = relay_source(plain)

    connection = await connect(relay.target)
    pid = connection.info.backend_pid
    began = time.monotonic()
    await first_piece(connection, relay)
    assert time.monotonic() - began < 20
    # Stopping mid-result closes the connection; between results it stays usable.
    assert connection.closed or payload_bytes == 10
    await connection.close()

    async def is_gone() -> bool:
        query = "SELECT count(*) FROM pg_stat_activity WHERE pid = %s"
        return not await plain.value(query, pid)

    await eventually(is_gone, what="the server has ended the session")


async def test_unmappable_row_is_marked_and_identified(plain: Source) -> None:
    await fill(plain, 5000, "to_jsonb(repeat('y', 1000))")
    await plain.execute("ALTER TABLE outbox ADD other text")
    relay = relay_source(plain, columns=Columns(type=(), id=("other",)))

    async with opened(relay) as snapshot:
        first, *_ = await events_of(snapshot, relay, Bounds())

    assert isinstance(first, RejectedEvent)
    assert "row of public.outbox: its id is NULL" in first.reason


async def test_cancellation_during_query_is_immediate(
    plain: Source,
) -> None:
    await fill(plain, 1, "'1'")
    relay = relay_source(plain)
    locker = await psycopg.AsyncConnection.connect(plain.dsn)
    await locker.execute("LOCK TABLE outbox IN ACCESS EXCLUSIVE MODE")

    async with await connect(relay.target) as connection:
        reading = asyncio.create_task(first_piece(connection, relay))
        pid = connection.info.backend_pid

        async def waits() -> bool:
            query = "SELECT wait_event_type FROM pg_stat_activity WHERE pid = %s"
            return bool(await plain.value(query, pid) == "Lock")

        await eventually(waits, what="the server waits for the lock")
        reading.cancel()
        with pytest.raises(asyncio.CancelledError):
            async with asyncio.timeout(5):
                await reading
        assert not await waits()
    await locker.close()


async def test_connection_loss_mid_read_raises(
    plain: Source,
) -> None:
    await fill(plain, 5000, "to_jsonb(repeat('y', 10000))")
    relay = relay_source(plain)

    async def read_all(connection: Connection) -> None:
        async with open_snapshot(connection, None) as snapshot:
            reading = snapshot.events(relay.source, relay.mapping, Bounds(), run_id="r")
            async with aclosing(reading) as pieces:
                async for _ in pieces:
                    pid = connection.info.backend_pid
                    await plain.value("SELECT pg_terminate_backend(%s)", pid)

    async with await connect(relay.target) as connection:
        # A backend that is blocked on a full socket exits without sending its reason.
        reasons = "terminating connection|server closed the connection"
        with pytest.raises(ServerUnavailable, match=reasons):
            await read_all(connection)


async def test_read_does_not_hang_on_data_buffered_by_tls(
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
    tmp_path: Path,
) -> None:
    """OpenSSL may buffer the end of a response while the socket is not readable."""
    server = private_postgres("15")
    certificate = make_certificate(tmp_path)
    server.set(
        ssl="on",
        ssl_cert_file=str(server.put("server.crt", certificate.chain)),
        ssl_key_file=str(server.put("server.key", certificate.key)),
    )
    await asyncio.to_thread(server.restart)
    source = await source_of("15", "pgoutput", server=server)
    await source.create_outbox()
    for size in (100, 8000, 16_000, 50_000, 3):
        await fill(source, 300, f"to_jsonb(repeat('y', {size}))")
    relay = relay_source(source, dsn=make_conninfo(source.dsn, sslmode="require"))

    async with asyncio.timeout(30):
        count, _, _ = await pass_through(relay)

    assert count == 1500
