"""mypy and pyright accept the calls in the inbox's pages and example consumers."""

import re
import subprocess
import sys
from textwrap import indent

import pytest

from docs.lists import ROOT
from tests.guides import threaded_consumer

PYRIGHT = "pyright@1.1.414"
# What the page takes for granted, and the results that callers can rely on.
CONTEXT = """
# aiokafka declares the methods of a listener as synchronous, but accepts both kinds.
# pyright: reportIncompatibleMethodOverride=false
from datetime import timedelta
from typing import Any, assert_type
from aiokafka import ConsumerRebalanceListener
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from walferry import Inbox, Message
from walferry.inbox.offsets import OffsetInbox

inbox, session, sessions = Inbox("billing"), AsyncSession(), async_sessionmaker()
def anything() -> Any: ...
consumer = change = apply = anything()
messages: list[Message] = []
async def bill(session: AsyncSession, event: Message) -> None: ...
async def refund(db: AsyncSession, message: Message) -> None: ...
def count(connection: Any, event: Message) -> int: return 1
handlers = {"OrderPlaced": bill, "OrderCancelled": refund}

async def results() -> None:
    assert_type(await inbox.retry_due(sessions, handlers), int)
    assert_type(inbox.retry_parked(object(), {"OrderPlaced": count}), int)
    assert_type(inbox.retry_parked(object(), count), int)
    inbox.process(object(), Message(), lambda _, event: print(event.type)).upper()
"""
CHECKERS = [
    pytest.param(
        [
            sys.executable,
            "-m",
            "mypy",
            "--config-file=",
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
    threaded = threaded_consumer()
    programs = [
        threaded if threaded.endswith(block) else block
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
