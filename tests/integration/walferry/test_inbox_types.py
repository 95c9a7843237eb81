"""mypy and pyright accept the inbox's calls that work, and reject typical mistakes."""

import re
import subprocess
import sys
from textwrap import indent

import pytest

from docs.lists import ROOT
from tests.guides import concurrent_consumer

PYRIGHT = "pyright@1.1.414"
# What the page takes for granted, and the results that callers can rely on.
CONTEXT = """
# aiokafka declares the methods of a listener as synchronous, but accepts both kinds.
# pyright: reportIncompatibleMethodOverride=false
from datetime import timedelta
from typing import Any, assert_type
from aiokafka import ConsumerRebalanceListener
from psycopg_pool import ConnectionPool
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from walferry import Inbox, Message, hold
from walferry.inbox.offsets import OffsetInbox

inbox, session, sessions = Inbox("billing"), AsyncSession(), async_sessionmaker()
engine, pool = create_engine(""), ConnectionPool()
def anything() -> Any: ...
consumer = change = apply = anything()
messages: list[Message] = []
async def bill(session: AsyncSession, event: Message) -> None: ...
async def refund(db: AsyncSession, message: Message) -> None: ...
def count(connection: Any, event: Message) -> int: return 1
handlers = {"OrderPlaced": bill, "OrderCancelled": refund, "Seen": None, "*": hold}

async def results() -> None:
    assert_type(await inbox.retry_due(sessions, handlers), int)
    assert_type(inbox.retry_parked(engine, {"OrderPlaced": count}), int)
    assert_type(inbox.retry_parked(engine, count), int)
    inbox.process(engine, Message(), lambda _, event: print(event.type)).upper()
"""
CHECKERS = [
    pytest.param(
        [
            sys.executable,
            "-m",
            "mypy",
            "--config-file=",
            "--explicit-package-bases",
            "--ignore-missing-imports",
            "--check-untyped-defs",
            "--follow-imports=silent",
            "--cache-dir=.mypy_cache/manual",
        ],
        id="mypy",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        ["npm", "exec", "--yes", "--", PYRIGHT, "--pythonpath", sys.executable],
        id="pyright",
        marks=pytest.mark.matrix,
    ),
]


@pytest.mark.parametrize("checker", CHECKERS)
def test_type_checker_accepts_the_manual_and_the_examples(checker, tmp_path):
    page = "".join(one.read_text("utf-8") for one in ROOT.glob("docs/inbox*.md"))
    concurrent = concurrent_consumer()
    programs = [
        concurrent if concurrent.endswith(block) else block
        for block in re.findall(r"(?ms)^```python\n(.*?)^```", page)
    ]
    functions = [
        f"async def block_{number}() -> None:\n{indent(block, '    ')}"
        for number, block in enumerate(programs)
    ]
    manual = tmp_path / "manual.py"
    manual.write_text("\n".join([CONTEXT, *functions]), "utf-8")

    done = subprocess.run(
        [*checker, manual, "examples/consumers"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )

    assert any("inbox.run(" in function for function in functions)
    assert done.returncode == 0, done.stdout + done.stderr


CALLS = """
from typing import Any, assert_type
import psycopg, psycopg_pool, sqlalchemy
from django.db import connection as django
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as aio
from walferry import Inbox, Message
from walferry.inbox import ParkedMessage, RabbitQueue

inbox, queue, event = Inbox("billing"), RabbitQueue("", ""), Message()
pool, async_pool = psycopg_pool.ConnectionPool(), psycopg_pool.AsyncConnectionPool()
def bill(connection: Any, event: Message) -> None: ...
def swapped(event: Message, connection: orm.Session) -> None: ...
async def async_bill(connection: Any, event: Message) -> None: ...

async def calls(one: psycopg.Connection[Any], other: psycopg.AsyncConnection[Any]):
    inbox.run(queue, django, bill, concurrency=4)
    inbox.run(pool, queue, bill)  # rejected
    inbox.run(queue, "postgresql://", bill)  # rejected
    inbox.run(queue, async_pool, bill)  # rejected
    inbox.run(queue, aio.async_sessionmaker(), {"Placed": bill})  # rejected
    inbox.run(queue, pool, swapped)  # rejected
    inbox.process(event, pool, bill)  # rejected
    inbox.take(event, one)  # rejected
    inbox.take(pool, event)  # rejected
    inbox.parked("postgresql://")  # rejected
    inbox.prune(pool).upper()  # rejected
"""
SYNCHRONOUS = [
    *("pool", "one", "sqlalchemy.create_engine('')", "orm.Session()"),
    *("orm.sessionmaker()", "orm.scoped_session(orm.sessionmaker())"),
    "sqlalchemy.create_engine('').connect()",
]
ASYNCHRONOUS = [
    *("async_pool", "other", "aio.create_async_engine('')", "aio.AsyncSession()"),
    "aio.async_sessionmaker()",
    "aio.async_scoped_session(aio.async_sessionmaker(), int)",
    "aio.create_async_engine('').connect()",
]


@pytest.mark.parametrize("checker", CHECKERS)
def test_type_checker_rejects_mistakes_and_knows_each_database(checker, tmp_path):
    lines = CALLS.splitlines()
    for databases, wait, handler in (
        (SYNCHRONOUS, "", "bill"),
        (ASYNCHRONOUS, "await ", "async_bill"),
    ):
        for one in databases:
            lines += [
                f"    {wait}inbox.run(queue, {one}, {handler})",
                f"    assert_type({wait}inbox.parked({one}), list[ParkedMessage])",
                f"    assert_type({wait}inbox.prune({one}), int)",
            ]
    program = tmp_path / "calls.py"
    program.write_text("\n".join(lines), "utf-8")

    done = subprocess.run(
        [*checker, program], cwd=ROOT, capture_output=True, text=True, check=False
    )

    errors = re.findall(r"calls\.py:(\d+)(?::\d+ -|:) error", done.stdout)
    expected = {line for line in lines if line.endswith("# rejected")}
    assert {lines[int(number) - 1] for number in errors} == expected, done.stdout
