"""The README's example works, and the commands print what the manual shows."""

import asyncio
import re
import subprocess
import sys

import pytest

from docs.lists import ROOT
from tests.integration.audit.stage import status_when
from tests.relays.process import program
from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres

VARIABLE = re.compile(
    r"\S+, pid|\b[0-9A-F]+/[0-9A-F]+\b|\d[\d.]*(?: (?:bytes|[kMG]?B)\b)?"
)


def blocks(page, language):
    return re.findall(rf"(?s)```{language}\n(.*?)```", (ROOT / page).read_text("utf-8"))


async def assert_prints(relay, block):
    command, _, shown = block.partition("\n")
    _, name, *arguments = command.split()
    _, printed, _ = await program(f"{name}.cli", arguments, relay.settings())
    printed = printed.replace(relay.source.slot, "walferry")
    printed = printed.replace("/walferry as", "/postgres as")
    printed = printed.replace(relay.source.database, "postgres")
    parts = (VARIABLE.sub("#", part) for part in shown.split("...\n"))
    pattern = ".*".join(map(re.escape, parts))
    assert re.fullmatch(pattern, VARIABLE.sub("#", printed), re.DOTALL), printed


async def test_commands_print_what_is_shown(private_postgres, source_of, tmp_path):
    source = await source_of("18", server=private_postgres("18"))
    relay = FileRelay(source=source, path=tmp_path / "events")
    init, check, healthy, lost, recover, why = blocks("docs/walkthrough.md", "console")
    example = [sys.executable, "-c", blocks("README.md", "python")[0]]

    await assert_prints(relay, init)
    await assert_prints(relay, check)
    async with relay.process() as process:
        await process.streaming()
        await status_when(relay, lambda status: status["healthy"], 0)
        await assert_prints(relay, healthy)
        assert await process.stop() == 0

    await source.slot_at_rest()
    await source.drop_slot()
    await asyncio.to_thread(
        subprocess.run, example, env=relay.settings(), check=True, timeout=60
    )
    await assert_prints(relay, lost)
    await assert_prints(relay, recover)
    assert [event["topic"] for event in relay.events()] == ["outbox.event.order"]

    await source.execute(
        "SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')"
    )
    await source.execute(
        "SELECT pg_logical_emit_message(true, '', repeat('x', 40000000))"
    )
    await assert_prints(relay, why)
    assert why.removesuffix("...\n") in blocks("README.md", "console")
