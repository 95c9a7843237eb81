"""A ``cdc run`` process, known only through its log, metrics and exit code."""

from __future__ import annotations

import asyncio
import json
import re
import signal
import urllib.request

from cdc.local import cleanup
from tests.system.waiting import PATIENCE_S

_STATES = {"standby", "waiting", "retrying"}
_NOISE = {"timestamp", "relay", "slot", "logger", "level", "runbook"}


def _get(url):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(url, timeout=PATIENCE_S) as response:
        return response.read().decode()


class Relay:
    """``failure`` is the log line with which it gave up."""

    def __init__(self, process, note, on_interruption):
        # A relay retries for ever, so it would outlive a run that is killed.
        cleanup.process_started(process.pid, signal.SIGKILL)
        self.process = process
        self.state = "starting"
        self.failure = {}
        self.port = None
        self._on_interruption = on_interruption
        self._note = note
        self._following = asyncio.create_task(self._follow())

    @property
    def has_ended(self):
        return self._following.done()

    async def stop(self, how):
        self.process.send_signal(how)
        self.process.send_signal(signal.SIGCONT)
        await self._following

    async def metrics(self):
        """Return the metrics without labels; none unless the relay serves HTTP."""
        if self.port is None:
            return {}
        url = f"http://127.0.0.1:{self.port}/metrics"
        text = await asyncio.to_thread(_get, url)
        found = re.findall(r"^walferry_(\w+) (\S+)$", text, re.MULTILINE)
        return {name: float(value) for name, value in found}

    async def _follow(self):
        async for text in self.process.stderr:
            if self.failure:
                continue  # the same again, as a screen
            is_json = text.startswith(b"{") and text.endswith(b"}\n")
            line = json.loads(text) if is_json else {"event": text.decode().rstrip()}
            event = line["event"]
            if event == "giving_up":
                self.failure = line
            elif event == "listening":
                self.port = line["port"]
            elif event == "state" or event in _STATES:
                self.state = line.get("state", event)
                self._on_interruption()
            facts = [f"{k}={v}" for k, v in line.items() if k not in {"event", *_NOISE}]
            self._note(f"  relay {self.process.pid}: {event} {' '.join(facts)}")
        await self.process.communicate()
        cleanup.process_ended(self.process.pid)
        self._note(f"  relay {self.process.pid}: exit {self.process.returncode}")
