"""A ``cdc run`` process, known only through its log, metrics and exit code."""

import re
import signal

from cdc.local import cleanup
from tests.relays.process import RelayProcess

_STATES = {"standby", "waiting", "retrying"}
_RESUMED = {"streaming", "standby"}
_NOISE = {"event", "timestamp", "relay", "slot", "logger", "level", "runbook"}


class Relay(RelayProcess):
    """May exit by itself at any time; ``failure`` is the log line that says why."""

    def __init__(self, settings, note, on_interruption, *, with_http):
        super().__init__(settings, with_http=with_http)
        self.state = "starting"
        self.failure = {}
        self.resnapshots = 0
        self.exit_code = None
        self._on_interruption = on_interruption
        self._note = note

    @property
    def has_ended(self):
        return self._reader.done()

    def signal(self, number):
        self._process.send_signal(number)

    async def end(self, how):
        self.signal(how)
        self.signal(signal.SIGCONT)
        await self._reader

    async def metrics(self):
        """Return the metrics without labels; none if the relay does not respond."""
        _status, text = await self.get("/metrics")
        found = re.findall(r"^walferry_(\w+) (\S+)$", text, re.MULTILINE)
        return {name: float(value) for name, value in found}

    async def _follow(self, process):
        # A relay retries for ever, so it would outlive a run that is killed.
        cleanup.process_started(self.pid, signal.SIGKILL)
        with self._lease:
            await super()._follow(process)
            self.exit_code = await process.wait()
        cleanup.process_ended(self.pid)
        self._note(f"  relay {self.pid}: exit {self.exit_code}")

    def _on_line(self, line):
        if self.failure and line.get("state", line.get("event")) not in _RESUMED:
            return  # the same again, as a screen
        event, self.failure = line["event"], {}
        if event == "giving_up":
            self.failure = line
        elif event == "state" or event in _STATES:
            self.state = line.get("state", event)
            self.resnapshots += self.state == "resnapshot"
            self._on_interruption()
        facts = [f"{name}={one}" for name, one in line.items() if name not in _NOISE]
        self._note(f"  relay {self.pid}: {event} {' '.join(facts)}")
