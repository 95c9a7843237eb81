"""Sends one prepared event again and again to SQS, in batches of ten.

Usage: python -m bench.bare_boto3 ENDPOINT TOPIC EVENTS
"""

import os
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Final

lazy import boto3

from bench.events import PAYLOAD_BYTES
from cdc.local.aws import aws_environment

CONCURRENCY: Final = 8
QUEUE_PATH: Final = "/000000000000/bench.fifo"
_BATCH: Final = 10


def entry_of(topic: str) -> dict[str, object]:
    """Return an entry with attributes of the number and size that the relay sends."""
    identifier = str(uuid.uuid4())
    texts = {
        "id": identifier,
        "type": "OrderPlaced",
        "tenant": "tenant-1",
        "traceparent": f"00-{1:032x}-{1:016x}-01",
        "cdc.topic": topic,
        "cdc.key": identifier,
        "cdc.headers": "cdc.position=0000-0000000000853CB0-00000000&cdc.xid=1000"
        "&cdc.committed=2026-01-31T12:00:00.123456Z",
    }
    return {
        "MessageBody": "x" * PAYLOAD_BYTES,
        "MessageGroupId": identifier,
        "MessageAttributes": {
            name: {"DataType": "String", "StringValue": text}
            for name, text in texts.items()
        },
    }


def send(endpoint: str, topic: str, count: int) -> None:
    """Send the batches, and check each response."""
    os.environ.update(aws_environment(endpoint))
    client, entry = boto3.client("sqs", endpoint_url=endpoint), entry_of(topic)

    def work(worker: int) -> None:
        for first in range(worker * _BATCH, count, CONCURRENCY * _BATCH):
            entries = [
                {"Id": str(at), "MessageDeduplicationId": f"{first + at:064x}", **entry}
                for at in range(min(_BATCH, count - first))
            ]
            response = client.send_message_batch(
                QueueUrl=endpoint + QUEUE_PATH, Entries=entries
            )
            assert len(response["Successful"]) == len(entries)

    with ThreadPoolExecutor(CONCURRENCY) as threads:
        list(threads.map(work, range(CONCURRENCY)))


if __name__ == "__main__":
    send(sys.argv[1], sys.argv[2], int(sys.argv[3]))
