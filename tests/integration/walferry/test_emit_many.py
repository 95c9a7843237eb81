"""emit_many() stores what a loop of emit() would, with one statement."""

from uuid import uuid4

import pytest
from django.test.utils import CaptureQueriesContext
from sqlalchemy import create_engine

from tests.services.transactions import LIBRARIES, opened, result
from walferry import Event, NoTransaction, UsageError, emit, emit_many
from walferry.testing import emitted

pytestmark = pytest.mark.postgres

PAYLOADS = [{"text": 'ü 100 % :a "{,}" \\'}, None, "NULL", [1.5]]
STORED = "SELECT id, aggregateid, payload::text, headers FROM {} ORDER BY seq"


@pytest.mark.parametrize("library", LIBRARIES)
async def test_rows_equal_those_of_single_calls(database, library):
    await database.execute(
        "CREATE TABLE raw (LIKE outbox INCLUDING ALL);"
        " ALTER TABLE raw ALTER payload TYPE bytea USING NULL"
    )
    for table, payloads in [
        ("outbox", PAYLOADS),
        ("outbox", [*PAYLOADS, b'{"a": 1}']),
        ("outbox", [None]),
        ("raw", PAYLOADS),
        ("raw", [*PAYLOADS, bytes(range(256)), b""]),
    ]:
        events = [
            Event("order", key, "Placed", payload, {"n": 1} if key else None, uuid4())
            for key, payload in enumerate(payloads)
        ]
        async with opened(library, database.dsn) as connection:
            for event in events:
                await result(emit(connection, **event._asdict(), table=table))
        expected = await database.fetch(STORED.format(table))
        await database.execute(f"DELETE FROM {table}")

        async with opened(library, database.dsn) as connection:
            ids = await result(emit_many(connection, iter(events), table=table))

        assert await database.fetch(STORED.format(table)) == expected
        assert ids == [event.event_id for event in events]
        await database.execute(f"DELETE FROM {table}")


@pytest.mark.parametrize("library", LIBRARIES)
async def test_text_that_looks_like_array_syntax_stays_text(database, library):
    texts = ["", " a ", "NULL", "null", '"', "\\", '\\"', '","', "{a,b}", "'", "%s\n$1"]

    async with opened(library, database.dsn) as connection:
        events = [("order", text, text, [text], {"note": text}) for text in texts]
        await result(emit_many(connection, events))

    rows = await database.fetch(
        "SELECT aggregateid, type, payload ->> 0 AS payload, headers ->> 'note' AS note"
        " FROM outbox ORDER BY seq"
    )
    assert [set(row.values()) for row in rows] == [{text} for text in texts]


async def test_many_events_take_one_statement_and_keep_their_order(database):
    events = (("order", key, "Placed", {}) for key in range(20_000))
    async with opened("Django", database.dsn) as connection:
        with CaptureQueriesContext(connection) as queries:
            ids = emit_many(connection, events)
            assert emit_many(connection, []) == []

    assert len(queries) == 1
    assert await database.value("SELECT array_agg(id ORDER BY seq) FROM outbox") == ids


async def test_invalid_event_is_named_and_nothing_is_written(database):
    valid = {"aggregate_type": "order", "key": 1, "event_type": "Placed", "payload": 1}
    async with opened("psycopg", database.dsn) as connection:
        for invalid in (
            valid | {"key": None},
            valid | {"delay": 1},
            ("order",),
            "item",
        ):
            with pytest.raises(UsageError, match=r"events\[1\]"):
                emit_many(connection, [valid, invalid])
    async with opened("psycopg", database.dsn, begin=False) as connection:
        with pytest.raises(NoTransaction):
            emit_many(connection, [valid])

    assert await database.value("SELECT count(*) FROM outbox") == 0


def test_sqlite_records_the_events():
    engine = create_engine("sqlite://")
    with engine.begin() as connection:
        emit_many(connection, [("order", key, "Placed", {}) for key in "ba"])
        assert [event.key for event in emitted(connection)] == ["b", "a"]
    engine.dispose()
