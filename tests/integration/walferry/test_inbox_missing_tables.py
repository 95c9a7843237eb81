"""A consumer without the inbox's tables is told how to create them."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.services.transactions import opened, result, uri
from walferry import Inbox, UsageError
from walferry import __main__ as program

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize(
    ("library", "schema"),
    [
        ("psycopg", "public"),
        ("psycopg2", "billing"),
        ("asyncpg", "public"),
        ("SQLAlchemy async session", "public"),
        ("Django", "public"),
    ],
)
async def test_printed_command_creates_them(source_of, library, schema):
    source, inbox = await source_of(), Inbox("billing", schema=schema)
    await source.execute(f"CREATE SCHEMA IF NOT EXISTS {schema}")

    async def take():
        async with opened(library, source.dsn) as connection:
            return await result(inbox.take(connection, "a"))

    with pytest.raises(UsageError) as raised:
        await take()
    [command] = re.findall(r"walferry inbox sql.*", str(raised.value))
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    settings = os.environ | {"DATABASE_URL": uri(source.dsn), "PATH": path}
    subprocess.run(command, shell=True, check=True, env=settings, timeout=60)  # noqa: ASYNC221, S602

    assert await take()


async def test_command_names_the_remedy_and_could_not_check(source_of, capsys):
    source = await source_of()

    assert program.main(["inbox", "parked", "--dsn", source.dsn]) == 1
    assert "walferry inbox sql" in capsys.readouterr().err
