"""A consumer's process, known through its log and its exit code."""

import asyncio
import json
import signal
import subprocess
import sys

from tests.histories import consumer as program
from tests.relays.process import UNCLEAN
from tests.system.waiting import PATIENCE_S
from tests.waiting import eventually

DEADLOCK = "deadlock detected"


class Failure(Exception):
    """The consumers have broken a promise."""


class Process:
    """One start of a consumer, whose output goes to a file."""

    def __init__(self, options, environment, logs):
        self.name, self._log = options["name"], logs / f"{options['name']}.log"
        self._library, self._is_ending = environment["PYTHONPATH"], False
        command = [sys.executable, "-P", program.__file__, json.dumps(options)]
        with self._log.open("wb") as log:
            self._popen = subprocess.Popen(
                command, env=environment, stdout=log, stderr=log
            )
        self.signal = self._popen.send_signal

    async def running(self):
        def has_begun():
            self.require_no_exit()
            return f"{program.RUNNING}{self._library}" in self._log.read_text()

        await eventually(
            has_begun, PATIENCE_S, what=f"{self.name} runs {self._library}"
        )

    def require_no_exit(self):
        if not self._is_ending and self._popen.poll() is not None:
            self._fail(f"has exited by itself, with {self._popen.returncode}")

    def paused_loops(self):
        log = self._log.read_text()
        return log.count("is paused by an operator") - log.count("' resumes")

    def waiting_loops(self):
        log = self._log.read_text()
        return log.count("' waits: ") - log.count("goes on after the loss")

    def require_no_deadlock(self):
        if DEADLOCK in self._log.read_text():
            self._fail("has met a deadlock")

    async def stop(self):
        self.require_no_exit()
        self._is_ending = True
        self.signal(signal.SIGTERM)
        try:
            code = await asyncio.to_thread(self._popen.wait, PATIENCE_S)
        except subprocess.TimeoutExpired:
            self._fail("does not stop")
        if code or any(words in self._log.read_text() for words in UNCLEAN):
            self._fail(f"has stopped uncleanly, with {code}")

    def kill(self):
        self._is_ending = True
        self._popen.kill()
        self._popen.wait()

    def _fail(self, what):
        raise Failure(f"{self.name} {what}:\n{self._log.read_text()[-3000:]}")
