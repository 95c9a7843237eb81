"""SQS: the relay against boto3 with as many batches of ten in flight.

The server only counts and acknowledges. ElasticMQ is slower than either client, and
would hide their difference.
"""

from contextlib import asynccontextmanager
from importlib.metadata import version
from typing import Final, Self
lazy from collections.abc import AsyncIterator, Sequence

import orjson
from aiohttp import web

from bench.bare_boto3 import CONCURRENCY, QUEUE_PATH
from bench.destination import Comparison, compare
from cdc.local.aws import aws_environment
lazy from bench.session import Session

_RECEIPT: Final = {
    "MessageId": "0" * 36,
    "MD5OfMessageBody": "0" * 32,
    "MD5OfMessageAttributes": "0" * 32,
    "SequenceNumber": "1" * 20,
}


async def sqs(session: Session) -> None:
    """Measure batches for a FIFO queue, sent to a server on loopback."""
    session.report.version("botocore", version("botocore"))
    queue = _Queue()
    runner = web.ServerRunner(web.Server(queue.respond, access_log=None))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        queue.address = f"http://127.0.0.1:{runner.addresses[0][1]}"
        comparison = Comparison(
            title="SQS",
            destination=queue,
            settings={
                **aws_environment(queue.address),
                "CDC_SINK": "sqs",
                "CDC_SQS__QUEUE": queue.address + QUEUE_PATH,
                "CDC_SQS__CONCURRENCY": str(CONCURRENCY),
            },
            bare_name="bare boto3 threads",
            bare_module="bench.bare_boto3",
            least_ratio=0.8,
            most_mib=150,
        )
        await compare(session, comparison)
    finally:
        await runner.cleanup()


class _Queue:
    """Counts the messages of one race."""

    partitions = 1

    def __init__(self) -> None:
        self.address = ""
        self._messages = 0
        self._last_entries: list[object] = []

    async def respond(self, request: web.BaseRequest) -> web.Response:
        entries = orjson.loads(await request.read()).get("Entries", [])
        self._messages += len(entries)
        self._last_entries = entries
        receipts = [{"Id": entry["Id"], **_RECEIPT} for entry in entries]
        return web.Response(body=orjson.dumps({"Successful": receipts}))

    @asynccontextmanager
    async def topics(
        self, names: Sequence[str], *, partitions: int
    ) -> AsyncIterator[Self]:
        del names, partitions
        self._messages = 0
        yield self

    async def total(self) -> int:
        return self._messages

    async def headers(self) -> str:
        return repr(self._last_entries)
