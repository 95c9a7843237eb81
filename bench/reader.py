"""The consuming process of a latency measurement.

    python -m bench.reader SERVERS TOPIC PARTITIONS OUTPUT EVENTS DEADLINE_S

Creates OUTPUT.ready once it is at the end of the topic. After reading EVENTS events, it
writes three 64-bit numbers per event to OUTPUT: its ``n``, the monotonic time of
consumption in nanoseconds, and the broker's append time in milliseconds. Exits with 1
if they do not arrive in time.
"""

import asyncio
import sys
import time
from array import array
from pathlib import Path
from typing import Final
lazy from collections.abc import Sequence

import uvloop
from aiokafka import AIOKafkaConsumer, TopicPartition

_PREFIX: Final = b'{"n": '


async def read(consumer: AIOKafkaConsumer, events: int, notes: array[int]) -> None:
    """Record each event's timings until the expected number has arrived."""
    while len(notes) < 3 * events:
        batches = await consumer.getmany(timeout_ms=1000)
        now = time.monotonic_ns()
        for records in batches.values():
            for record in records:
                notes.extend((event_number(record.value), now, record.timestamp))


def event_number(payload: bytes) -> int:
    """Return a payload's ``n``; raise ValueError for a foreign payload."""
    if not payload.startswith(_PREFIX):
        raise ValueError(f"not an event of this load: {payload[:40]!r}")
    return int(payload[len(_PREFIX) : payload.index(b",", len(_PREFIX))])


async def consume(arguments: Sequence[str], ready: Path) -> array[int]:
    """Consume the topic, and return the contents of OUTPUT.

    Raises:
        TimeoutError: the events did not arrive in time; the message has the count.

    """
    servers, topic, partitions, events, deadline_s = arguments
    consumer = AIOKafkaConsumer(bootstrap_servers=servers, enable_auto_commit=False)
    consumer.assign([TopicPartition(topic, one) for one in range(int(partitions))])
    notes = array("q")
    await consumer.start()
    try:
        await consumer.seek_to_end()
        for partition in consumer.assignment():
            await consumer.position(partition)
        await asyncio.to_thread(ready.touch)
        async with asyncio.timeout(float(deadline_s)):
            await read(consumer, int(events), notes)
    except TimeoutError:
        raise TimeoutError(f"{len(notes) // 3} of {events} events came") from None
    finally:
        await consumer.stop()
    return notes


def main() -> int:
    servers, topic, partitions, output, *limits = sys.argv[1:]
    arguments = [servers, topic, partitions, *limits]
    try:
        notes = uvloop.run(consume(arguments, Path(f"{output}.ready")))
    except TimeoutError as exc:
        print(exc, file=sys.stderr)
        return 1
    Path(output).write_bytes(notes.tobytes())
    return 0


if __name__ == "__main__":
    sys.exit(main())
