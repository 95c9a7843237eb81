"""An event is in the outbox if, and only if, the transaction around it commits."""

import json
import sys
from types import SimpleNamespace

import pytest

from tests.services.transactions import LIBRARIES, opened, result
from walferry import NoTransaction, UsageError, emit
from walferry.testing import emitted
lazy from tests.servers.postgres import Source

pytestmark = [pytest.mark.postgres, pytest.mark.parametrize("library", LIBRARIES)]


async def test_event_commits_with_the_business_write(
    database: Source, library: str
) -> None:
    async with opened(library, database.dsn) as connection:
        event_id = await result(
            emit(
                connection,
                "order",
                4711,
                "OrderPlaced",
                {"total": 12.5, "text": "ü 100 % :a"},
                headers={"tenant": "a"},
            )
        )
    [row] = await database.fetch("SELECT * FROM outbox")
    assert row["id"] == event_id
    assert (row["aggregatetype"], row["aggregateid"]) == ("order", "4711")
    assert row["type"] == "OrderPlaced"
    assert row["payload"] == {"total": 12.5, "text": "ü 100 % :a"}
    assert row["headers"] == {"tenant": "a"}


async def test_rollback_discards_the_event(database: Source, library: str) -> None:
    async def fail() -> None:
        async with opened(library, database.dsn) as connection:
            await result(emit(connection, "order", 1, "OrderPlaced", None))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()
    assert await database.value("SELECT count(*) FROM outbox") == 0


async def test_emit_requires_a_transaction_or_autocommit(
    database: Source, library: str
) -> None:
    async with opened(library, database.dsn, begin=False) as connection:
        with pytest.raises(NoTransaction, match="autocommit=True"):
            await result(emit(connection, "order", 1, "OrderPlaced", {}))
        await result(emit(connection, "order", 1, "OrderPlaced", {}, autocommit=True))
    assert await database.value("SELECT count(*) FROM outbox") == 1


async def test_emit_works_with_a_debezium_table_in_another_schema(
    database, library, monkeypatch
) -> None:
    """Trace headers are omitted; explicit ones are rejected until the column exists."""
    await database.execute(
        "CREATE SCHEMA shop; CREATE TABLE shop.events (id uuid PRIMARY KEY,"
        " aggregatetype varchar(255), aggregateid text, type text, payload json)"
    )
    tracing = SimpleNamespace(inject=lambda carrier: carrier.update(traceparent="t"))
    event, table = ("order", 1, "Placed", {"a": 1}), "shop.events"
    async with opened(library, database.dsn, begin=False) as connection:

        async def send(**headers):
            await result(
                emit(connection, *event, headers=headers, table=table, autocommit=True)
            )
            return (await result(emitted(connection, table=table)))[-1].headers

        assert await send() == {}
        monkeypatch.setitem(sys.modules, "opentelemetry.propagate", tracing)
        assert await send() == {}
        with pytest.raises(UsageError, match="no headers column") as raised:
            await send(tenant="a")
        await database.execute(str(raised.value).partition("Run: ")[2])
        assert await send(tenant="a") == {"tenant": "a", "traceparent": "t"}


async def test_bytea_column_stores_bytes_unchanged(database, library) -> None:
    await database.execute("CREATE TABLE raw (LIKE outbox INCLUDING ALL)")
    binary = bytes(range(256))
    async with opened(library, database.dsn) as connection:
        with pytest.raises(UsageError, match="bytea"):
            await result(emit(connection, "order", 1, "Placed", binary))
        await database.execute("ALTER TABLE raw ALTER payload TYPE bytea USING NULL")
        for payload in (binary, memoryview(b"\\x00"), b"", None, {"a": "ü\\"}):
            await result(emit(connection, "order", 1, "Placed", payload, table="raw"))
        events = await result(emitted(connection, table="raw"))

    stored = [binary, b"\\x00", b"", None, '{"a":"ü\\\\"}'.encode()]
    assert [event.payload for event in events] == stored


@pytest.mark.parametrize("extra", ["", ", tenant required DEFAULT 'a'"])
async def test_payload_follows_the_column_type_on_one_connection(
    database, library, extra
) -> None:
    await database.execute(
        "CREATE DOMAIN required AS text NOT NULL;"
        f" CREATE TABLE events (LIKE outbox INCLUDING ALL{extra})"
    )
    text = '"ü\\\\"'
    async with opened(library, database.dsn, begin=False) as connection:
        for kind in ("jsonb", "bytea", "text", "json"):
            await database.execute(
                f"TRUNCATE events; ALTER TABLE events ALTER payload TYPE {kind}"
                " USING NULL"
            )
            for payload in ("ü\\", None):
                event = "order", 1, "Placed", payload
                await result(emit(connection, *event, table="events", autocommit=True))
            column = "convert_from(payload, 'UTF8')" if kind == "bytea" else "payload"
            query = f"SELECT array_agg({column}::text ORDER BY id) FROM events"
            assert await database.value(query) == [text, None]


@pytest.mark.parametrize("first", ["jsonb", "text"])
async def test_warm_connection_survives_each_migration(database, library, first):
    payloads = [{"a": "it's ü %s :b $1"}, 'a "b"\n', "", 1.5, [True], {}]
    async with opened(library, database.dsn, begin=False) as connection:
        for kind in (first, "bytea", "varchar(99)", "json", "text", "jsonb"):
            await database.execute(
                f"TRUNCATE outbox; ALTER TABLE outbox ALTER payload TYPE {kind}"
                " USING NULL"
            )
            for payload in payloads:  # enough for psycopg to prepare the statement
                await result(
                    emit(connection, "order", 1, "A", payload, autocommit=True)
                )

            column = "convert_from(payload, 'UTF8')" if kind == "bytea" else "payload"
            query = f"SELECT array_agg({column}::text ORDER BY seq) FROM outbox"
            assert list(map(json.loads, await database.value(query))) == payloads
