"""A session relays rows from a real server to a well-behaved sink."""

import json
from datetime import UTC, datetime, timedelta
lazy from collections.abc import Awaitable, Callable

from cdc.outbox import Columns, Template
from cdc.testing import MemorySink
from tests.relays.in_process import relay_source, running
from tests.waiting import eventually
from walferry_base.lsn import Lsn
lazy from tests.servers.postgres import Source


async def test_a_committed_row_becomes_an_event_with_its_exact_bytes(
    source: Source,
) -> None:
    await source.create_outbox()
    sink = MemorySink()

    async with running(relay_source(source), sink):
        event_id = await source.insert_event(
            "order", "k-1", type="OrderPlaced", payload={"b": None, "a": [1, 2.50]}
        )
        (event,) = await sink.wait_for(1)

    assert event.topic == "outbox.event.order"
    assert event.key == b"k-1"
    assert event.value == b'{"a": [1, 2.5], "b": null}'
    headers = dict(event.headers)
    assert [name for name, _ in event.headers] == [
        "id",
        "type",
        "cdc.position",
        "cdc.xid",
        "cdc.last",
        "cdc.committed",
    ]
    assert headers["id"] == event_id.encode()
    assert headers["type"] == b"OrderPlaced"
    assert headers["cdc.last"] == b"1"
    committed = datetime.fromisoformat((headers["cdc.committed"] or b"").decode())
    since_1970 = committed - datetime(1970, 1, 1, tzinfo=UTC)
    assert since_1970 // timedelta(milliseconds=1) == event.timestamp_ms
    assert json.loads(event.value or b"") == {"a": [1, 2.5], "b": None}


async def test_rolled_back_transactions_and_savepoints_publish_nothing(
    source: Source,
) -> None:
    await source.create_outbox()
    sink = MemorySink()
    connection = await source.open()

    async with running(relay_source(source), sink):
        await connection.execute("BEGIN")
        await source.insert_event("order", "rolled-back")
        await connection.execute("ROLLBACK")
        await connection.execute("BEGIN")
        await source.insert_event("order", "kept")
        await connection.execute("SAVEPOINT s")
        await source.insert_event("order", "given-up")
        await connection.execute("ROLLBACK TO SAVEPOINT s")
        await source.insert_event("order", "kept-too")
        await connection.execute("COMMIT")
        await source.insert_event("order", "last")
        events = await sink.wait_for(3)

    assert [event.key for event in events] == [b"kept", b"kept-too", b"last"]
    positions = [dict(event.headers)["cdc.position"] or b"" for event in events]
    assert positions == sorted(set(positions))
    assert positions[0].endswith(b"-00000000")
    assert positions[1].endswith(b"-00000001")


async def test_slot_advances_to_the_last_delivered_event(source: Source) -> None:
    await source.create_outbox()
    sink = MemorySink()

    async with running(relay_source(source), sink):
        await source.insert_event()
        await sink.wait_for(1)
        target = Lsn.parse(await source.value("SELECT pg_current_wal_lsn()::text"))

        async def confirmed() -> bool:
            row = await source.slot_row()
            assert row is not None
            return Lsn.parse(row["confirmed_flush_lsn"]) >= target

        await eventually(confirmed, 10.0, what=f"the slot reaches {target}")


async def test_a_second_session_repeats_nothing_that_was_confirmed(
    source: Source,
) -> None:
    await source.create_outbox()
    sink = MemorySink()

    for number in range(1, 4):
        async with running(relay_source(source), sink):
            await source.insert_event("order", f"k-{number}")
            await sink.wait_for(number)

    assert [event.key for event in sink.events] == [b"k-1", b"k-2", b"k-3"]


async def test_types_whose_names_need_quotes_are_decoded(source: Source) -> None:
    """wal2json prints such a name as broken JSON, so it is asked for oids instead."""
    await source.create_outbox()
    await source.execute('CREATE SCHEMA "Shop"')
    await source.execute('CREATE DOMAIN "Shop".kind AS text')
    await source.execute('CREATE DOMAIN "Shop".raw AS bytea')
    await source.execute('ALTER TABLE outbox ADD a "Shop".kind, ADD raw "Shop".raw')
    sink = MemorySink()
    columns = Columns(payload=("raw",), headers=("headers",))
    kind = (("kind", Template.parse("{a}")),)

    async with running(
        relay_source(source, columns=columns, record_headers=kind), sink
    ):
        await source.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, a, raw)"
            " VALUES ('order', '1', 'x', 'big', '\\x00ff')"
        )
        (event,) = await sink.wait_for(1)

    assert event.value == b"\x00\xff"
    assert dict(event.headers)["kind"] == b"big"


async def test_bytea_domain_is_decoded_even_after_it_is_dropped(
    source_of: Callable[..., Awaitable[Source]],
) -> None:
    """The domain is created while the relay runs, and dropped before decoding.

    Limitation: wal2json does not report a domain's base type.
    """
    source = await source_of("15", "pgoutput")
    await source.create_outbox()
    await source.execute("ALTER TABLE outbox DROP COLUMN payload")
    subject = relay_source(source, columns=Columns(payload=("raw", "payload")))
    insert = (
        "INSERT INTO outbox (aggregatetype, aggregateid, type, raw)"
        " VALUES ('order', '1', 'x', '\\x00ff')"
    )
    await source.execute("ALTER TABLE outbox ADD raw text")
    sink = MemorySink()

    async with running(subject, sink):
        await source.execute("CREATE DOMAIN blob AS bytea")
        await source.execute("ALTER TABLE outbox DROP raw, ADD raw blob")
        await source.execute(insert)
        await sink.wait_for(1)
    await source.execute(insert)
    await source.execute("ALTER TABLE outbox ALTER raw TYPE bytea")
    await source.execute("DROP DOMAIN blob")
    async with running(subject, sink):
        await sink.wait_for(2)

    assert {event.value for event in sink.events} == {b"\x00\xff"}
