"""``python -m walferry``: commands that create and prune the inbox tables."""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import sys
from contextlib import closing
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final

from walferry.errors import UsageError
from walferry.inbox import Inbox
from walferry.inbox.pruning import KEEP, duration, prune
from walferry.inbox.tables import SCHEMA

if TYPE_CHECKING:
    from collections.abc import Sequence

# Each batch takes milliseconds, so a longer wait means that a migration has the table.
_LIMITS: Final = {"lock_timeout": "5s", "statement_timeout": "60s"}
_OPTIONS: Final = " ".join(f"-c {name}={value}" for name, value in _LIMITS.items())
_CONNECT_S: Final = 10
# PgBouncer's error when it is given the timeouts above as startup options. SET is no
# substitute, because it would stay in effect on a server connection that other clients
# share.
_UNSUPPORTED_OPTIONS: Final = "unsupported startup parameter"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command and return its exit code."""
    options = _parser().parse_args(arguments)
    try:
        written = options.run(options)
    except Exception as exc:  # noqa: BLE001 - the driver's exception types vary
        message = " ".join(str(exc).split()) or type(exc).__name__
        is_usage = isinstance(exc, UsageError)
        if not is_usage and not options.dsn:
            message += "; select the database with --dsn or DATABASE_URL"
        sys.stderr.write(f"error: {message}\n")
        return 2 if is_usage else 1
    sys.stdout.write(f"{written}\n")
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("python -m walferry")
    inbox = parser.add_subparsers(required=True, metavar="inbox").add_parser(
        "inbox", help="manage a consumer's inbox tables"
    )
    commands = inbox.add_subparsers(required=True, metavar="command")

    sql = commands.add_parser("sql", help="print the SQL that creates the tables")
    sql.set_defaults(run=lambda options: Inbox.create_table(options.schema))

    pruning = commands.add_parser("prune", help="delete the ids of old events")
    pruning.add_argument(
        "--keep",
        metavar="TIME",
        default=f"{KEEP.days}d",
        help="how long an id is kept: 12h, 30d, 8w (default: %(default)s)",
    )
    pruning.add_argument("--consumer", help="prune only this consumer")
    pruning.add_argument(
        "--dsn",
        default=os.environ.get("DATABASE_URL", ""),
        help="the database (default: the variable DATABASE_URL, then PGHOST and so on)",
    )
    pruning.set_defaults(run=_prune)
    for command in (sql, pruning):
        command.add_argument(
            "--schema",
            default=SCHEMA,
            help="schema of the tables (default: %(default)s)",
        )
    return parser


def _prune(options: argparse.Namespace) -> str:
    keep = duration(options.keep)
    # Accept SQLAlchemy URLs such as postgresql+asyncpg://.
    dsn = re.sub(r"^(postgres\w*)\+\w+:", r"\1:", options.dsn)
    arguments = {"keep": keep, "consumer": options.consumer, "schema": options.schema}
    if find_spec("psycopg"):
        deleted = _with_psycopg(dsn, arguments)
    elif find_spec("asyncpg"):
        deleted = asyncio.run(_with_asyncpg(dsn, arguments))
    elif find_spec("psycopg2"):
        deleted = _with_psycopg2(dsn, arguments)
    else:
        raise UsageError(
            "no Postgres driver is installed: pip install 'psycopg[binary]'"
        )
    return f"{deleted} ids deleted"


def _with_psycopg(dsn: str, arguments: dict[str, Any]) -> int:
    psycopg = import_module("psycopg")
    options: dict[str, Any] = {"autocommit": True, "connect_timeout": _CONNECT_S}
    try:
        opened = psycopg.connect(dsn, options=_OPTIONS, **options)
    except psycopg.OperationalError as exc:
        if _UNSUPPORTED_OPTIONS not in str(exc):
            raise
        # Prepared statements are unsafe on PgBouncer's shared connections.
        opened = psycopg.connect(dsn, prepare_threshold=None, **options)
    with opened as connection:
        deleted: int = prune(connection, **arguments)
    return deleted


def _with_psycopg2(dsn: str, arguments: dict[str, Any]) -> int:
    psycopg2 = import_module("psycopg2")
    connect = partial(psycopg2.connect, dsn, connect_timeout=_CONNECT_S)
    try:
        connection = connect(options=_OPTIONS)
    except psycopg2.OperationalError as exc:
        if _UNSUPPORTED_OPTIONS not in str(exc):
            raise
        connection = connect()
    with closing(connection):
        connection.autocommit = True
        return int(prune(connection, **arguments))


async def _with_asyncpg(dsn: str, arguments: dict[str, Any]) -> int:
    asyncpg = import_module("asyncpg")
    connect = partial(asyncpg.connect, dsn or None, timeout=_CONNECT_S)
    try:
        connection = await connect(server_settings=_LIMITS)
    except asyncpg.PostgresError as exc:
        if _UNSUPPORTED_OPTIONS not in str(exc):
            raise
        connection = await connect(statement_cache_size=0)
    try:
        deleted: int = await prune(connection, **arguments)
    finally:
        await connection.close()
    return deleted


if __name__ == "__main__":
    sys.exit(main())
