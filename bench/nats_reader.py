"""Like :mod:`bench.reader`, for a subject of NATS JetStream.

python -m bench.nats_reader URL SUBJECT OUTPUT EVENTS DEADLINE_S
"""

import asyncio
import sys
import time
from array import array
from pathlib import Path

import nats
import uvloop
from nats.js.api import DeliverPolicy
lazy from nats.aio.msg import Msg

from bench.reader import event_number


async def consume(url: str, subject: str, events: int, ready: Path) -> array[int]:
    """Read what the stream stores from now on, and return the contents of OUTPUT."""
    notes, done = array("q"), asyncio.Event()

    async def note(message: Msg) -> None:
        now = time.monotonic_ns()
        stored_ms = int(message.metadata.timestamp.timestamp() * 1000)
        notes.extend((event_number(message.data), now, stored_ms))
        if len(notes) >= 3 * events:
            done.set()

    async with await nats.connect(url) as client:
        await client.jetstream().subscribe(
            subject, cb=note, ordered_consumer=True, deliver_policy=DeliverPolicy.NEW
        )
        await asyncio.to_thread(ready.touch)
        await done.wait()
    return notes


def main() -> None:
    url, subject, output, events, deadline_s = sys.argv[1:]
    reading = consume(url, subject, int(events), Path(f"{output}.ready"))
    notes = uvloop.run(asyncio.wait_for(reading, float(deadline_s)))
    Path(output).write_bytes(notes.tobytes())


if __name__ == "__main__":
    main()
