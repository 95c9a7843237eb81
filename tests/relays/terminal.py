"""Runs ``cdc`` on a pseudo-terminal, to test what a person sees and types."""

import asyncio
import os
import re
from typing import Final, Self
lazy from collections.abc import Mapping

from tests.relays import warm
from tests.waiting import eventually
lazy from tests.relays.process import Process

CTRL_C: Final = "\x03"

_COLOURS: Final = re.compile(r"\x1b\[[0-9;]*m")


class Terminal:
    """A command on its own pseudo-terminal.

    ``raw`` holds the output so far, including colour codes.
    """

    def __init__(self, *arguments: str, settings: Mapping[str, str]) -> None:
        self._arguments = arguments
        self._settings = dict(settings)
        self._process: Process | None = None
        self._ours = -1
        self.raw = ""

    async def __aenter__(self) -> Self:
        self._ours, theirs = os.openpty()
        self._process = await warm.start(
            "cdc.cli", self._arguments, self._settings, terminal=theirs
        )
        os.close(theirs)
        asyncio.get_running_loop().add_reader(self._ours, self._read)
        return self

    async def __aexit__(self, *_exc: object) -> None:
        assert self._process is not None
        if self._process.returncode is None:
            self._process.kill()
            await self._process.wait()
        asyncio.get_running_loop().remove_reader(self._ours)
        os.close(self._ours)

    @property
    def text(self) -> str:
        """The output so far, without colour codes."""
        return _COLOURS.sub("", self.raw).replace("\r\n", "\n")

    async def shows(self, words: str, deadline_s: float = 30.0) -> str:
        """Wait until the output contains these words, and return their line."""

        def shown() -> str | None:
            lines = (line for line in self.text.splitlines() if words in line)
            return next(lines, None)

        try:
            line = await eventually(
                shown, deadline_s, what=f"{words!r} on the terminal"
            )
        except AssertionError as exc:
            raise AssertionError(f"{exc}\n{self.text}") from None
        assert line is not None
        return line

    def type(self, text: str) -> None:
        """Send keystrokes; include the newline to submit a line."""
        os.write(self._ours, text.encode())

    async def exited(self, deadline_s: float = 30.0) -> int:
        """Wait for the command to exit, and return its exit code."""
        assert self._process is not None
        async with asyncio.timeout(deadline_s):
            code = await self._process.wait()
        self._read()
        return code

    def _read(self) -> None:
        try:
            self.raw += os.read(self._ours, 1 << 16).decode(errors="replace")
        except OSError:  # Linux raises EIO once the last process has closed it
            asyncio.get_running_loop().remove_reader(self._ours)
