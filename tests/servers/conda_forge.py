"""Fetches programs that Debian lacks from conda-forge, into the download cache."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from cdc.local.downloads import cache_folder, cached
from cdc.local.processes import run

if TYPE_CHECKING:
    from pathlib import Path

# Runs in a separate process, because the caller may be inside an event loop.
_INSTALL = """
import asyncio, os, sys, rattler

async def install(spec, prefix, final):
    machine = rattler.VirtualPackage.detect()
    records = await rattler.solve(["conda-forge"], [spec], virtual_packages=machine)
    await rattler.install(
        records, prefix, show_progress=False, alternative_target_prefix=final
    )

asyncio.run(asyncio.wait_for(install(*sys.argv[1:]), 240))
os._exit(0)  # rattler's threads can crash the interpreter while it shuts down
"""


def programs(package: str, version: str) -> Path:
    """Return the ``bin`` folder of a package."""
    name = f"{package}-{version}"

    def install(folder: Path) -> None:
        # The folder is renamed afterwards, and some programs contain their own path.
        folders = str(folder), str(cache_folder() / name)
        run([sys.executable, "-c", _INSTALL, f"{package}=={version}", *folders])

    return cached(name, install) / "bin"
