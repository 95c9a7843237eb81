"""Builds and runs the example consumers in Go and Node.js."""

import asyncio
import os
import shutil
import subprocess
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.go_baseline import GO
from cdc.local.conda_forge import programs
from docs.lists import ROOT

NODE = "26"
_BUILD_LIMIT_S = 600
_EXIT_LIMIT_S = 120


@dataclass
class Program:
    """A built example, and the variables that it reads."""

    command: list[str]
    variables: dict[str, str]

    @asynccontextmanager
    async def running(self, **changes):
        """Run it during the block, and then kill it."""
        process = await self._start(changes)
        try:
            yield process
        finally:
            await _kill(process)

    async def fails(self, **changes):
        """Run it until it exits with an error, and return what it printed."""
        process = await self._start(changes, stderr=subprocess.PIPE)
        try:
            _, printed = await asyncio.wait_for(process.communicate(), _EXIT_LIMIT_S)
        finally:
            await _kill(process)
        assert process.returncode == 1, printed
        return printed.decode()

    async def _start(self, changes, stderr=None):
        return await asyncio.create_subprocess_exec(
            *self.command, env=os.environ | self.variables | changes, stderr=stderr
        )


async def stop(process):
    """Send SIGTERM, which must end the program without an error."""
    process.terminate()
    assert await asyncio.wait_for(process.wait(), _EXIT_LIMIT_S) == 0


def build(language, folder, *, name, topic):
    """Build a copy with one test's name and topic, and return its command."""
    source = ROOT / "examples" / "consumers" / language
    skipped = shutil.ignore_patterns("node_modules", "billing")
    shutil.copytree(source, folder, ignore=skipped)
    (main,) = folder.glob("main.*")
    text = main.read_text("utf-8").replace('"billing"', f'"{name}"')
    main.write_text(text.replace("outbox.event.order", topic), "utf-8")
    if language == "go":
        go = _installed("go", "version", f" go{GO}") or programs("go-nocgo", GO) / "go"
        _run(go, "build", "-buildvcs=false", cwd=folder, CGO_ENABLED="0")
        return [str(folder / "billing")]
    node = _installed("node", "-v", f"v{NODE}.") or programs("nodejs", NODE) / "node"
    path = f"{node.parent}{os.pathsep}{os.environ['PATH']}"
    options = "--omit=dev --ignore-scripts --no-audit --no-fund --prefer-offline"
    _run("npm", "ci", *options.split(), cwd=folder, PATH=path)
    return [str(node), str(main)]


def _installed(program, option, version):
    found = shutil.which(program)
    return Path(found) if found and version in _run(found, option) else None


def _run(*command, cwd=None, **variables):
    return subprocess.check_output(
        command, cwd=cwd, env=os.environ | variables, text=True, timeout=_BUILD_LIMIT_S
    )


async def _kill(process):
    if process.returncode is None:
        process.kill()
    await process.wait()
