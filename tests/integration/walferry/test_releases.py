"""The library and the relay work with the oldest releases that they support."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
OLDEST = [
    "alembic==1.13.0",
    "amqp==5.1.1",
    "asgiref==3.6.0",
    "celery==5.3.0",
    "django==4.2",
    "dramatiq==1.17.0",
    "kombu==5.3.0",
    # SQLAlchemy 2.0.0 cannot be imported on Python 3.13, which 2.0.31 supports.
    "sqlalchemy==2.0.0" if sys.version_info < (3, 13) else "sqlalchemy==2.0.31",
]
TESTS = [
    "emit",
    "emit_many",
    "flushing",
    "tables",
    "upgrade",
    "inbox",
    "inbox_process",
    "task_safety",
    "celery",
    "celery_results",
    "celery_workers",
    "django_tasks",
    "dramatiq",
    "on_commit",
    "session_hooks",
    "close_guard",
    "delayed",
    "delayed_tasks",
    "private_names",
]
WITH_AIOKAFKA = [
    "tests/unit/cdc/sinks/kafka",
    "tests/integration/sinks/kafka",
    "tests/integration/walferry/test_inbox_run.py",
    "tests/faults/test_exactly_once.py",
]
RELEASES = {"oldest": OLDEST}
if sys.version_info >= (3, 12):
    RELEASES["Django 6.0"] = ["django>=6.0,<6.1"]
    RELEASES["Django 6.1"] = ["django>=6.1,<6.2"]


@pytest.mark.matrix
@pytest.mark.timeout(900)
@pytest.mark.parametrize("releases", RELEASES.values(), ids=RELEASES)
async def test_library_works_with_other_dependency_versions(
    releases: list[str], tmp_path: Path
) -> None:
    """Rerun this folder's tests with other versions ahead of the installed ones."""
    folder = str(tmp_path)
    install = ("pip", "install", "-q", "--no-deps", "--target", folder, *releases)
    assert await run(*install) == 0
    # Old releases use APIs that have since been deprecated.
    options = ("-q", "-W", "default", "-m", "not slow and not faults")
    tests = [
        str(next(Path(__file__).parent.rglob(f"test_{name}.py"))) for name in TESTS
    ]

    assert await run("pytest", *options, *tests, PYTHONPATH=folder) == 0


@pytest.mark.matrix
@pytest.mark.timeout(900)
async def test_relay_works_with_the_oldest_psycopg(tmp_path):
    project = (ROOT / "pyproject.toml").read_text()
    floor = re.search(r"psycopg\[binary\]>=([\d.]+)", project)[1]
    releases, folder = (f"psycopg=={floor}", f"psycopg-binary=={floor}"), str(tmp_path)
    assert await run("pip", "install", "-q", "--no-deps", "-t", folder, *releases) == 0
    names = (
        "walferry_base/test_connect",
        "walferry_base/test_time_limits",
        "recovery/test_recover",
    )
    tests = [f"tests/integration/{name}.py" for name in names]

    assert await run("pytest", "-q", "-m", "not slow", *tests, PYTHONPATH=folder) == 0


@pytest.mark.matrix
@pytest.mark.timeout(1800)
async def test_relay_and_inbox_work_with_the_oldest_aiokafka(tmp_path):
    project = (ROOT / "pyproject.toml").read_text()
    floor = re.search(r'"aiokafka>=([\d.]+)', project)[1]
    releases, folder = (f"aiokafka=={floor}", "async-timeout"), str(tmp_path)
    assert await run("pip", "install", "-q", "--no-deps", "-t", folder, *releases) == 0
    options = ("-q", "-m", "not slow")

    assert await run("pytest", *options, *WITH_AIOKAFKA, PYTHONPATH=folder) == 0


async def run(module: str, *arguments: str, **environment: str) -> int:
    """Run a Python module with inherited output, and return its exit code."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", module, *arguments),
        cwd=ROOT,
        env={**os.environ, "WALFERRY_TEST_MATRIX": "0", **environment},
    )
    try:
        return await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
