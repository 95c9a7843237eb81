"""Runs measured processes with a clean environment, a log and guaranteed cleanup."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
lazy from collections.abc import Iterator, Mapping, Sequence

from cdc.local import cleanup
from cdc.local.processes import last_lines

_INHERITED: Final = ("PATH", "HOME", "LANG", "VIRTUAL_ENV")
_POLL_S: Final = 0.02
_STOP_DEADLINE_S: Final = 30.0
_RUN_DEADLINE_S: Final = 600.0


def python(*arguments: str, variables: Mapping[str, str] | None = None) -> Command:
    """Return a command that runs this interpreter on this checkout.

    This lets two checkouts be compared with one set of installed packages.
    """
    here = {"PYTHONPATH": str(Path(__file__).parents[1])}
    return Command(
        argv=[sys.executable, *arguments], variables=here | {**(variables or {})}
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """A program to run.

    Attributes:
        argv: the program and its arguments.
        variables: environment variables beyond the minimal set.

    """

    argv: Sequence[str]
    variables: Mapping[str, str] = field(default_factory=dict)

    def environment(self) -> dict[str, str]:
        """Return the full environment, isolated from the user's shell settings."""
        kept = {name: os.environ[name] for name in _INHERITED if name in os.environ}
        return {**kept, **self.variables}


@contextmanager
def fresh_folder() -> Iterator[Path]:
    """Provide an empty folder until the block or this process ends."""
    folder = cleanup.make_folder("bench")
    try:
        yield folder
    finally:
        cleanup.remove_folder(folder)


async def last_line_of(command: Command, name: object) -> str:
    """Run a program to its end, and return its last line; raise if it fails."""
    with fresh_folder() as folder:
        child = Child(command, folder)
        try:
            if await asyncio.to_thread(child.wait, _RUN_DEADLINE_S):
                raise RuntimeError(f"{name} failed: {child.last_words()}")
        finally:
            child.stop()
        return (folder / "log").read_text().splitlines()[-1]


class Child:
    """A child process in its own session, which ends when this process does.

    Args:
        command: the program to run.
        folder: its working directory, which also receives its log.
        name: the log's name.

    Attributes:
        pid: the process id.

    """

    def __init__(self, command: Command, folder: Path, name: str = "log") -> None:
        self._log = folder / name
        with self._log.open("ab") as output:
            self._process = subprocess.Popen(
                command.argv,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=folder,
                env=command.environment(),
                start_new_session=True,
            )
        self.pid = self._process.pid
        cleanup.process_started(self.pid, signal.SIGTERM)

    @property
    def exit_code(self) -> int | None:
        """Its exit code; None while it runs."""
        return self._process.poll()

    @property
    def is_running(self) -> bool:
        return self.exit_code is None

    def last_words(self) -> str:
        """Return the end of its log as one line."""
        return last_lines(self._log)

    def stop(self) -> int:
        """Stop it gracefully, or kill it if that fails; return its exit code.

        Blocks until it has exited.
        """
        if self.is_running:
            self._process.terminate()
        try:
            code = self._process.wait(_STOP_DEADLINE_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            code = self._process.wait()
        cleanup.process_ended(self.pid)
        return code

    def wait(self, deadline_s: float) -> int:
        """Wait for it to exit, and return its exit code.

        Raises:
            TimeoutError: it did not exit in time.

        """
        deadline = time.monotonic() + deadline_s
        while self.is_running:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self._process.args!r} has not ended")
            time.sleep(_POLL_S)
        return self.stop()
