"""A relay with the JSON lines sink, for tests that alter its slot between runs."""

import json
import re
from dataclasses import dataclass
from typing import Any
lazy from pathlib import Path

import pytest

from cdc.position import Position, parse
from tests.relays.harness import OPERATOR, Relay
from tests.waiting import eventually


@dataclass(kw_only=True)
class FileRelay(Relay):
    """A relay from a test's database to a file.

    Attributes:
        path: the events file; the position is stored next to it.
        name: the relay's name, which is the same on every server.

    """

    path: Path
    name: str = "shop"

    def sink_settings(self) -> dict[str, str]:
        return {
            "CDC_NAME": self.name,
            "CDC_SINK": "jsonl",
            "CDC_JSONL__PATH": str(self.path),
            "CDC_STATUS_INTERVAL_S": "1",
            "CDC_BACKOFF__MAX_S": "1",
        }

    def events(self) -> list[dict[str, Any]]:
        """Return the events in the file, ignoring an incomplete last line."""
        if not self.path.exists():
            return []
        whole, _, _torn = self.path.read_text("utf-8").rpartition("\n")
        return [json.loads(line) for line in whole.splitlines()]

    def ids(self) -> list[str]:
        """Return the ids of the events in the file, in order."""
        return [event["id"] for event in self.events()]

    def headers(self, name: str) -> list[str | None]:
        """Return one header of each event in the file."""
        return [dict(event["headers"]).get(name) for event in self.events()]

    def positions_increase(self) -> bool:
        positions = self.headers("cdc.position")
        return positions == sorted(set(positions))

    async def has(self, *ids: str, deadline_s: float = 20.0) -> None:
        """Wait until these events are in the file."""

        def arrived() -> bool:
            return set(ids) <= set(self.ids())

        await eventually(arrived, deadline_s, what=f"{len(ids)} events in the file")

    @property
    def sidecar(self) -> Path:
        """The file that stores the position."""
        return self.path.with_name(self.path.name + ".position")

    def position(self) -> Position:
        """Return the stored position."""
        entry = json.loads(self.sidecar.read_text("utf-8"))[self.name]
        return parse(json.dumps(entry["position"]).encode())

    async def run_once(self, count: int = 3, **changes: str) -> list[str]:
        """Start a relay, let it publish some new events, and stop it gracefully."""
        async with self.process(**changes) as relay:
            await relay.streaming()
            ids = [await self.source.insert_event() for _ in range(count)]
            await self.has(*ids)
            assert await relay.stop() == 0
        return ids

    async def refuses(self, state: str = "position_mismatch", **changes: str) -> str:
        """Assert that the relay exits for an operator without changing anything.

        Returns its standard error.
        """
        events, position = self.events(), self.position()
        slot = await self.source.slot_at_rest()
        async with self.process(with_http=False, **changes) as relay:
            code = await relay.exited(30.0)
        assert code == OPERATOR, relay.stderr
        (line,) = [one for one in relay.log if one.get("event") == "giving_up"]
        assert line["kind"] == state, line["reason"]
        assert line["exit_code"] == OPERATOR
        assert line["stored_lsn"] == str(position.end_lsn)
        assert [one for one in relay.log if one.get("event") == "retrying"] == []
        assert "Traceback" not in relay.stderr
        assert f"walferry stopped: {line['reason']}" in relay.stderr
        assert self.events() == events
        assert self.position() == position
        assert await self.source.slot_row() == slot
        return relay.stderr


def accepted_gap(stderr: str) -> str:
    """Return the LSN that a stopped relay suggests for ``--accept-gap``."""
    offered = re.findall(r"cdc adopt --accept-gap ([0-9A-F]+/[0-9A-F]+)", stderr)
    if not offered:
        pytest.fail(f"no gap is offered:\n{stderr}")
    return offered[-1]
