"""Other applications on the server neither stop the relay nor hide its rows."""

lazy from collections.abc import Awaitable, Callable

import pytest
from psycopg import sql

from cdc.errors import StreamLost
from cdc.outbox import TableName
from cdc.runtime.metrics import RelayMetrics
from cdc.runtime.runtime_state import RuntimeState
from cdc.testing import MemorySink
from tests.relays.in_process import relay_source, running
from tests.servers.postgres import OUTBOX, Source

A_DAY_MS = 86_400_000


def skipped(runtime: RuntimeState, kind: str) -> float:
    value = RelayMetrics(runtime).registry.get_sample_value
    return value("walferry_changes_skipped_total", {"kind": kind}) or 0.0


async def test_large_rollback_does_not_stop_the_relay(source: Source) -> None:
    """Postgres 18 sends an abort message for it, although none was requested."""
    await source.create_outbox()
    await source.execute("CREATE TABLE noise (text text)")
    await source.execute(
        f"ALTER DATABASE {source.database} SET logical_decoding_work_mem = '64kB'"
    )
    large = "INSERT INTO noise SELECT repeat('x', 1000) FROM generate_series(1, 500)"
    connection = await source.open()
    await connection.execute("BEGIN; SAVEPOINT s")
    await source.insert_event(key="rolled back")
    await connection.execute(f"RELEASE s; {large}; ROLLBACK".encode())
    event_id = await source.insert_event()
    sink, runtime = MemorySink(), RuntimeState()

    async with running(relay_source(source), sink, runtime, streaming=False):
        events = await sink.wait_for(1)

    assert [event.event_id for event in events] == [event_id]
    assert (skipped(runtime, "stream_abort") > 0) == (source.version == "18")


async def test_binary_message_does_not_stop_the_relay(source: Source) -> None:
    await source.create_outbox()
    sink = MemorySink()

    async with running(relay_source(source), sink):
        for is_transactional in (True, False):
            await source.fetch(
                "SELECT pg_logical_emit_message(%s, 'otherapp', '\\x089601'::bytea)",
                is_transactional,
            )
        event_id = await source.insert_event()
        events = await sink.wait_for(1)

    assert [event.event_id for event in events] == [event_id]


async def test_origin_commit_time_is_reported_but_not_relied_on(
    source: Source,
) -> None:
    """It can be arbitrary, or stay at the session's first transaction."""
    await source.create_outbox()
    sink, runtime = MemorySink(), RuntimeState()
    origin = source.slot
    connection = await source.open()
    await source.fetch("SELECT pg_replication_origin_create(%s)", origin)
    await source.fetch("SELECT pg_replication_origin_session_setup(%s)", origin)
    try:
        async with running(relay_source(source), sink, runtime):
            for at in ("2001-02-03 04:05:06.7+00", "infinity", "-infinity"):
                async with connection.transaction():
                    await source.fetch(
                        "SELECT pg_replication_origin_xact_setup('0/1', %s)", at
                    )
                    await source.insert_event()
            events = await sink.wait_for(3)
    finally:
        await source.fetch("SELECT pg_replication_origin_session_reset()")
        await source.fetch("SELECT pg_replication_origin_drop(%s)", origin)

    now_ms = await source.value("SELECT (extract(epoch FROM now()) * 1000)::int8")
    assert all(abs(now_ms - event.timestamp_ms) < A_DAY_MS for event in events)
    assert [dict(event.headers)["cdc.committed"] for event in events] == [
        b"2001-02-03T04:05:06.700000Z",
        b"9999-12-31T23:59:59.000000Z",
        b"0001-01-01T00:00:00.000000Z",
    ]
    latency_s = RelayMetrics(runtime).registry.get_sample_value(
        "walferry_commit_to_ack_seconds_sum"
    )
    assert latency_s is not None
    assert latency_s < A_DAY_MS / 1000


@pytest.mark.parametrize("name", ["a\tb", " \n,", "a.b*\r\v\f", "\"'\\", "für😀{}%s"])
async def test_rows_of_a_table_with_any_name_are_published(
    source_of: Callable[..., object], name: str
) -> None:
    source: Source = await source_of("15", "wal2json")  # type: ignore[misc]
    quoted = sql.Identifier(name).as_string()
    await source.create_outbox(OUTBOX.replace("public.outbox", quoted), quoted)
    relay = relay_source(source, tables=(TableName("public", name),))
    sink = MemorySink()

    async with running(relay, sink):
        connection = await source.open()
        insert = "INSERT INTO {} (aggregatetype, aggregateid, type) VALUES (1, 2, 3)"
        await connection.execute(sql.SQL(insert).format(sql.Identifier(name)))
        (event,) = await sink.wait_for(1)

    assert event.key == b"2"


async def test_cancelled_stream_is_not_a_decoding_failure(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """Some tools cancel long-running queries; no event may be skipped for that."""
    source = await source_of("18")
    await source.create_outbox()

    async def is_cancelled() -> None:
        async with running(relay_source(source), MemorySink()):
            query = "SELECT pg_cancel_backend(active_pid) FROM pg_replication_slots"
            await source.fetch(f"{query} WHERE slot_name = %s", source.slot)
            await source.slot_at_rest()

    with pytest.raises(StreamLost, match="57014"):
        await is_cancelled()
