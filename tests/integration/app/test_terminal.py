"""The terminal output of ``cdc run``, from the first start to Ctrl-C."""

import re
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.process import environment
from tests.relays.terminal import CTRL_C, Terminal
lazy from tests.servers.postgres import Source

SILENT_SINK = """
import asyncio

import cdc.sinks


class Sink(cdc.sinks.Sink):
    async def publish(self, batch):
        return asyncio.get_running_loop().create_future()
"""


@pytest.fixture
async def source(source_of: Callable[..., Awaitable[Source]]) -> Source:
    return await source_of("18", "pgoutput")


@pytest.mark.parametrize("broker", ["away", "there"])
async def test_a_start_before_init_raises_no_alarm(
    source: Source, tmp_path: Path, broker: str
) -> None:
    settings = {
        "away": {"CDC_KAFKA__BOOTSTRAP_SERVERS": "127.0.0.1:1"},
        "there": {"CDC_SINK": "jsonl", "CDC_JSONL__PATH": str(tmp_path / "events")},
    }[broker]
    own = {"CDC_LOG__FORMAT": "auto", "CDC_STARTUP_TIMEOUT_S": "3"}

    async with Terminal("run", settings=environment(source, **own, **settings)) as seen:
        assert await seen.exited() == 3

    # The slot watch prints this for a lost slot.
    assert "new changes are not retained" not in seen.text
    if broker == "there":
        assert "error" not in seen.text
        assert "-> cdc init" in seen.text


async def test_terminal_shows_progress_but_no_payloads(
    source: Source, tmp_path: Path
) -> None:
    await source.create_outbox()
    settings = environment(
        source,
        CDC_SINK="jsonl",
        CDC_JSONL__PATH=str(tmp_path / "events"),
        CDC_LOG__FORMAT="auto",
        CDC_LOG__LEVEL="debug",
    )
    async with Terminal("run", settings=settings) as terminal:
        await terminal.shows("Connected")
        await source.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
            """ VALUES ('order', 's3cr3t', 's3cr3t', '{"a": "s3cr3t"}')"""
        )
        line = await terminal.shows("published, ")
        assert "1 event published, 0.1/s, lag " in line
        terminal.type(CTRL_C)
        assert await terminal.exited() == 0

    last = terminal.text.splitlines()[-1]
    assert "Stopped after " in last
    assert ": 1 event published, " in last
    assert "s3cr3t" not in terminal.raw
    assert re.search(r"\w=\S", terminal.text) is None


async def test_ctrl_c_reports_the_drain_and_a_second_one_forces_the_stop(
    source: Source, tmp_path: Path
) -> None:
    await source.create_outbox()
    (tmp_path / "silent.py").write_text(SILENT_SINK)
    settings = environment(
        source,
        CDC_SINK="silent:Sink",
        CDC_GRACE_S="300",
        CDC_LOG__FORMAT="auto",
        PYTHONPATH=str(tmp_path),
    )
    async with Terminal("run", settings=settings) as terminal:
        await terminal.shows("Connected")
        await source.insert_event()
        await terminal.shows("Nothing was acknowledged for ")
        terminal.type(CTRL_C)
        line = await terminal.shows("Stopping: ")
        assert "(1 event), 5 min at most. Press Ctrl-C again to force" in line
        terminal.type(CTRL_C)
        assert await terminal.exited(20.0) == 5
