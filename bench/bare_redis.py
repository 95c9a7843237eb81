"""Appends one prepared event again and again, in pipelines of redis-py.

Usage: python -m bench.bare_redis URL STREAM EVENTS
"""

import sys
import uuid
from typing import Any, Final

from redis import Redis

from bench.events import PAYLOAD_BYTES

PIPELINE: Final = 200
"""About as many events as the relay appends at once."""


def append(url: str, stream: str, count: int) -> None:
    """Append entries with the fields that the relay writes."""
    identifier = str(uuid.uuid4()).encode()
    fields: dict[Any, Any] = {
        b"cdc.key": identifier,
        b"cdc.payload": b"x" * PAYLOAD_BYTES,
        b"id": identifier,
        b"type": b"OrderPlaced",
        b"tenant": b"tenant-1",
        b"traceparent": b"00-%032x-%016x-01" % (1, 1),
        b"cdc.position": b"0000-0000000000853CB0-00000000",
        b"cdc.xid": b"1000",
        b"cdc.committed": b"2026-01-31T12:00:00.123456Z",
    }
    with Redis.from_url(url) as client:
        for start in range(0, count, PIPELINE):
            pipeline = client.pipeline(transaction=False)
            for _ in range(min(PIPELINE, count - start)):
                pipeline.xadd(stream, fields)
            pipeline.execute()


if __name__ == "__main__":
    append(sys.argv[1], sys.argv[2], int(sys.argv[3]))
