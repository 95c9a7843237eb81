"""Runs a Celery worker as a subprocess."""

import asyncio
import os
import sys
from pathlib import Path
from typing import Self
lazy from collections.abc import Sequence

from tests.waiting import eventually

_ROOT = Path(__file__).parents[2]
_ARGUMENTS = ("-P", "solo", "--without-mingle", "--without-gossip", "-l", "INFO")


class CeleryWorker:
    """A running worker.

    Args:
        app: the module that defines the Celery app.
        log: the worker's log file.
        environment: variables for that module.
        arguments: extra command-line arguments for the worker.

    """

    def __init__(
        self,
        app: str,
        log: Path,
        environment: dict[str, str],
        arguments: Sequence[str] = (),
    ) -> None:
        self._arguments = ("-A", app, "worker", *_ARGUMENTS, *arguments)
        self._log = log
        self._environment = {**os.environ, **environment}

    async def __aenter__(self) -> Self:
        with self._log.open("wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "celery", *self._arguments),
                cwd=_ROOT,
                env=self._environment,
                stdout=log,
                stderr=log,
            )
        try:
            await eventually(
                lambda: " ready." in self._log.read_text(), 60, what="a worker"
            )
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_exc: object) -> None:
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()
