"""The demo on a file of JSON lines."""

import asyncio
from pathlib import Path
from typing import override

import orjson

from cdc.demo.reader import Received
from cdc.demo.sinks.base import POLL_S, DemoSink


class Jsonl(DemoSink):
    """Follows a file in the demo's folder."""

    @override
    async def prepare(self, folder: Path) -> dict[str, str]:
        self._path = folder / "events.jsonl"
        await asyncio.to_thread(self._path.touch)
        return {"CDC_JSONL__PATH": str(self._path)}

    @override
    async def read(self, received: Received) -> None:
        with self._path.open("rb") as lines:
            rest = b""
            while True:
                chunk = lines.read()
                if not chunk:
                    await asyncio.sleep(POLL_S)
                    continue
                *whole, rest = (rest + chunk).split(b"\n")
                for line in whole:
                    record = orjson.loads(line)
                    headers = {
                        name: value for name, value in record["headers"] if value
                    }
                    received.add(headers, record["key"] or "")
