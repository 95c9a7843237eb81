"""Publishes one prepared event again and again with nats-py, without any guarantee.

Usage: python -m bench.bare_nats URL SUBJECT EVENTS

It awaits the acknowledgement of every thousandth event, and asks for no other.
"""

import sys
import uuid
from typing import Final

import nats
import uvloop

from bench.events import PAYLOAD_BYTES

_IN_FLIGHT: Final = 1000
_TIMEOUT_S: Final = 60.0


async def publish(url: str, subject: str, count: int) -> None:
    """Publish messages with the headers that the relay writes."""
    identifier, payload = str(uuid.uuid4()), b"x" * PAYLOAD_BYTES
    headers = {
        "cdc.key": identifier,
        "id": identifier,
        "type": "OrderPlaced",
        "tenant": "tenant-1",
        "traceparent": f"00-{1:032x}-{1:016x}-01",
        "cdc.position": "0000-0000000000853CB0-00000000",
        "cdc.xid": "1000",
        "cdc.committed": "2026-01-31T12:00:00.123456Z",
    }
    async with await nats.connect(url) as client:
        for start in range(0, count, _IN_FLIGHT):
            for _ in range(min(_IN_FLIGHT, count - start) - 1):
                await client.publish(subject, payload, headers=headers)
            await client.request(subject, payload, _TIMEOUT_S, headers=headers)


if __name__ == "__main__":
    uvloop.run(publish(sys.argv[1], sys.argv[2], int(sys.argv[3])))
