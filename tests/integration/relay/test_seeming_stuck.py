"""The runbook's commands for a relay that seems stuck work on a real one."""

import asyncio
import re
import shlex
import subprocess
import sys
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.to_file import FileRelay
from walferry_base.runbook import find
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres


async def python(*arguments: str) -> subprocess.CompletedProcess[str]:
    return await asyncio.to_thread(
        subprocess.run,
        [sys.executable, *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


async def may_read_memory(pid: int) -> bool:
    """Ask the kernel, which applies the same rule to both commands."""
    return (await python("-c", f"open('/proc/{pid}/mem', 'rb')")).returncode == 0


async def test_commands_show_the_tasks_and_the_stack(
    source_of: Callable[[str], Awaitable[Source]], tmp_path: Path
) -> None:
    section = find("A relay seems stuck")
    assert section is not None
    commands = re.findall(r"(?m)^python (.*)", section.markdown)
    shop = FileRelay(source=await source_of("18"), path=tmp_path / "events")
    await shop.succeeds("init", "--yes")

    async with shop.process() as relay:
        await relay.streaming()
        if not await may_read_memory(relay.pid):
            pytest.skip("needs CAP_SYS_PTRACE, or kernel.yama.ptrace_scope = 0")
        tasks, stack = [
            await python(
                *shlex.split(one.replace("PID", str(relay.pid)), comments=True)
            )
            for one in commands
        ]
        await relay.streaming()
        assert await relay.stop() == 0

    assert tasks.returncode == 0, tasks.stderr
    assert "cdc/relay/supervisor.py" in tasks.stdout
    assert stack.returncode == 0, stack.stderr
    assert "cdc/" in stack.stdout
