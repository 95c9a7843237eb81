"""``slots --help`` imports no library that only a running command needs."""

import subprocess
import sys

from slots import state
from slots.cli import options
from slots.cli.command import run

HELP = """
import sys
from slots.cli.command import run
assert run(["--help"]) == 0
print(*sys.modules, file=sys.stderr)
"""
SLOW = {"asyncio", "psycopg", "pydantic", "structlog", "prometheus_client", "rich"}


def test_help_imports_no_slow_module():
    done = subprocess.run(
        [sys.executable, "-c", HELP], capture_output=True, text=True, check=True
    )

    assert not {*SLOW, "slots.state"} & set(done.stderr.split())


def test_help_lists_every_threshold():
    assert options.LIMIT_NAMES == state.LIMIT_NAMES


def test_library_that_is_missing_when_a_command_runs_is_named(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "pydantic", None)

    assert run(["list", "--dsn", "not a DSN"]) == 3
    assert "walferry[relay]" in capsys.readouterr().err
