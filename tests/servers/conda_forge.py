"""Fetches programs that Debian lacks from conda-forge, into the download cache."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from cdc.local.downloads import cached
from cdc.local.processes import run

if TYPE_CHECKING:
    from pathlib import Path

# Runs in a separate process, because the caller may be inside an event loop.
_INSTALL = """
import asyncio, os, sys, rattler

async def install(spec, prefix):
    machine = rattler.VirtualPackage.detect()
    records = await rattler.solve(["conda-forge"], [spec], virtual_packages=machine)
    await rattler.install(records, prefix, show_progress=False)

asyncio.run(asyncio.wait_for(install(*sys.argv[1:]), 240))
os._exit(0)  # rattler's threads can crash the interpreter while it shuts down
"""


def programs(package: str, version: str) -> Path:
    """Return the ``bin`` folder of a package whose programs can be relocated."""

    def install(folder: Path) -> None:
        run([sys.executable, "-c", _INSTALL, f"{package}=={version}", str(folder)])

    return cached(f"{package}-{version}", install) / "bin"
