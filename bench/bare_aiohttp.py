"""Posts one prepared event again and again with aiohttp.

Usage: python -m bench.bare_aiohttp URL TOPIC EVENTS
"""

import asyncio
import sys
import uuid
from typing import Final

import aiohttp
import uvloop

from bench.events import PAYLOAD_BYTES

CONCURRENCY: Final = 16


def headers_of(topic: str) -> dict[str, str]:
    """Return headers of the number and size that the relay sends."""
    identifier = str(uuid.uuid4())
    return {
        "webhook-id": identifier,
        "webhook-timestamp": "1769860800",
        "webhook-signature": "v1," + "s" * 44,
        "idempotency-key": f'"{identifier}"',
        "content-type": "application/json",
        "traceparent": f"00-{1:032x}-{1:016x}-01",
        "walferry-topic": topic,
        "walferry-key": identifier,
        "walferry-type": "OrderPlaced",
        "walferry-position": "0000-0000000000853CB0-00000000",
        "walferry-xid": "1000",
        "walferry-committed": "2026-01-31T12:00:00.123456Z",
        "walferry-header-tenant": "tenant-1",
    }


async def post(url: str, topic: str, count: int) -> None:
    """Send the requests, and check each response's status."""
    headers, body = headers_of(topic), b"x" * PAYLOAD_BYTES
    numbers = iter(range(count))

    async def work(session: aiohttp.ClientSession) -> None:
        for _ in numbers:
            async with session.post(url, data=body, headers=headers) as response:
                response.raise_for_status()

    async with aiohttp.ClientSession() as session:
        await asyncio.gather(*(work(session) for _ in range(CONCURRENCY)))


if __name__ == "__main__":
    uvloop.run(post(sys.argv[1], sys.argv[2], int(sys.argv[3])))
