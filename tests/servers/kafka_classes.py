"""A class data sharing archive for Kafka, which halves a broker's start-up work.

The archive is created once, by starting and stopping a broker, and is then cached. Java
ignores an archive that is missing, or was made for another JVM or class path.
"""

from __future__ import annotations

import hashlib
import shutil
import sys
from pathlib import Path

from cdc.local import LocalKafka
from cdc.local.downloads import cache_folder, cached
from cdc.local.processes import run

_ROOT = Path(__file__).parents[2]
_ARCHIVE = "classes.jsa"


def java_options(version: str) -> str:
    """Return the JVM options that use a Kafka version's archive, if it exists."""
    java = shutil.which("java")
    if java is None:
        return ""
    return f"-XX:SharedArchiveFile={cache_folder() / _name(java, version) / _ARCHIVE}"


def make_archive(version: str) -> None:
    """Create a Kafka version's archive, unless it exists."""
    if java := shutil.which("java"):  # the Java from PyPI cannot create archives

        def make(part: Path) -> None:
            options = f"-XX:ArchiveClassesAtExit={part / _ARCHIVE}"
            run(
                [sys.executable, "-m", __name__, version],
                cwd=_ROOT,
                environment={"JDK_JAVA_OPTIONS": options},
            )

        cached(_name(java, version), make)


def _name(java: str, version: str) -> str:
    real = Path(java).resolve()
    installation = hashlib.sha256(f"{real} {real.stat().st_mtime_ns}".encode())
    return f"kafka-{version}-classes-{installation.hexdigest()[:16]}"


if __name__ == "__main__":
    with LocalKafka(sys.argv[1]) as broker:
        broker.stop()
