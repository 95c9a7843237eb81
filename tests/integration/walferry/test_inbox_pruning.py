"""Pruning deletes old ids without blocking consumers."""

import asyncio
import os
import subprocess
import sys
from contextlib import asynccontextmanager
from datetime import timedelta
lazy from collections.abc import AsyncIterator

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.services.transactions import LIBRARIES, opened, result, uri
from walferry import Inbox, UsageError
from walferry import __main__ as program
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres
MONTH = timedelta(days=30)
ASKS_FOR_ENCRYPTION = 8


@pytest.fixture
async def filled(database: Source) -> Source:
    """Two consumers, each with 30,000 ids from 40 days ago and 10 from yesterday."""
    await database.execute(
        "INSERT INTO walferry_inbox SELECT consumer, n, now() - days * interval '1 day'"
        " FROM (VALUES (40, 1, 30000), (1, 30001, 30010)) AS part (days, low, high),"
        " generate_series(low, high) AS n,"
        " (VALUES ('billing'), ('mail')) AS given (consumer)"
    )
    return database


async def count(database: Source, consumer: str) -> int:
    query = "SELECT count(*) FROM walferry_inbox WHERE consumer = %s"
    return int(await database.value(query, consumer))


@pytest.mark.parametrize("library", LIBRARIES)
async def test_prune_deletes_only_its_consumers_old_ids(
    filled: Source, library: str
) -> None:
    async with opened(library, filled.dsn, begin=False) as connection:
        assert await result(Inbox("billing").prune(connection, keep=MONTH)) == 30_000
        assert await result(Inbox("billing").prune(connection, keep=MONTH)) == 0

    assert await count(filled, "billing") == 10
    assert await count(filled, "mail") == 30_010


@pytest.mark.parametrize("library", LIBRARIES)
async def test_prune_works_with_any_datestyle(filled: Source, library: str) -> None:
    for setting in ("datestyle = 'German'", "timezone = 'Asia/Kolkata'"):
        await filled.execute(f"ALTER DATABASE {filled.database} SET {setting}")

    async with opened(library, filled.dsn, begin=False) as connection:
        assert await result(Inbox("billing").prune(connection, keep=MONTH)) == 30_000


@pytest.mark.parametrize("library", LIBRARIES)
async def test_prune_is_rejected_inside_a_transaction(
    filled: Source, library: str
) -> None:
    async def prune() -> None:
        async with opened(library, filled.dsn) as connection:
            await result(Inbox("billing").prune(connection, keep=MONTH))

    with pytest.raises(UsageError, match="pass one in autocommit"):
        await prune()
    assert await count(filled, "billing") == 30_010


async def test_prune_does_not_wait_for_consumers(filled: Source) -> None:
    async with (
        await psycopg.AsyncConnection.connect(filled.dsn) as consumer,
        await psycopg.AsyncConnection.connect(filled.dsn, autocommit=True) as pruner,
    ):
        await consumer.execute("SET lock_timeout = '5s'")
        await pruner.execute("SET lock_timeout = '5s'")
        assert await Inbox("billing").take(consumer, "new")
        assert not await Inbox("billing").take(consumer, "1")

        assert await Inbox("billing").prune(pruner, keep=MONTH) == 30_000


def run(*arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "walferry", "inbox", *arguments],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )


async def test_command_prunes_all_consumers_or_one(filled: Source) -> None:
    one = run("prune", "--keep", "30d", "--consumer", "mail", "--dsn", filled.dsn)
    rest = run("prune", "--keep=4w", DATABASE_URL=uri(filled.dsn, "postgresql+psycopg"))

    assert (one.stdout, one.stderr) == ("30000 ids deleted\n", "")
    assert (rest.stdout, rest.stderr) == ("30000 ids deleted\n", "")


async def test_command_works_with_only_asyncpg(
    filled: Source, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Runs in a thread of this process, because psycopg cannot be uninstalled."""
    monkeypatch.setattr(
        "walferry.cli.database.find_spec", lambda name: name == "asyncpg" or None
    )
    arguments = ["inbox", "prune", "--keep", "30d", "--dsn", uri(filled.dsn)]

    assert await asyncio.to_thread(program.main, arguments) == 0
    assert capsys.readouterr().out == "60000 ids deleted\n"


@asynccontextmanager
async def pgbouncer(host: str, port: int) -> AsyncIterator[int]:
    """Proxy connections, but reject startup options as PgBouncer does."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            writer.write(data)
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        start = b""
        while len(start) <= ASKS_FOR_ENCRYPTION:
            if start:
                writer.write(b"N")
            start = await reader.readexactly(4)
            start += await reader.readexactly(int.from_bytes(start) - 4)
        for name in (b"options", b"lock_timeout"):
            if b"\0" + name + b"\0" in start:
                said = b"SFATAL\0C08P01\0Munsupported startup parameter: %b\0\0" % name
                writer.write(b"E" + (len(said) + 4).to_bytes(4) + said)
                writer.close()
                return
        up_reader, up_writer = await asyncio.open_connection(host, port)
        up_writer.write(start)
        await asyncio.gather(copy(reader, up_writer), copy(up_reader, writer))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
async def test_command_prunes_through_pgbouncer(
    filled: Source,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    driver: str,
) -> None:
    """Many services point DATABASE_URL at PgBouncer."""
    monkeypatch.setattr(
        "walferry.cli.database.find_spec", lambda name: name == driver or None
    )
    async with pgbouncer(*filled.host_and_port) as port:
        dsn = uri(make_conninfo(filled.dsn, host="127.0.0.1", port=port))
        arguments = ["inbox", "prune", "--keep", "30d", "--dsn", dsn]
        code = await asyncio.to_thread(program.main, arguments)

    assert (code, *capsys.readouterr()) == (0, "60000 ids deleted\n", "")


async def test_command_reports_errors_in_one_line(
    database: Source,
) -> None:
    time = run("prune", "--keep", "30")
    table = run("prune", "--schema", "other", "--dsn", database.dsn)
    nowhere = run("prune", PGHOST="/nowhere")

    assert nowhere.stderr.endswith("with --dsn or DATABASE_URL\n")
    assert (time.returncode, table.returncode) == (2, 1)
    assert time.stderr == "error: '30' is not a duration: write 12h, 30d or 8w\n"
    assert table.stderr.startswith('error: schema "other" does not exist')
    assert table.stderr.count("\n") == 1


async def test_command_prints_the_table_definitions(
    database: Source,
) -> None:
    shown = run("sql", "--schema", "public")

    assert shown.stdout == Inbox.create_table() + "\n"
    await database.execute(shown.stdout)
