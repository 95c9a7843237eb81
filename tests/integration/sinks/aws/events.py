"""Events, and a way to send them through a sink without a relay."""

import asyncio
import uuid

from cdc.outbox import Event
from cdc.outbox.event import batch_of
from cdc.sinks.sqs.settings import SqsSettings
from cdc.sinks.sqs.sink import SqsSink


def event(key=b"k", value=b"{}", topic="orders", headers=(), kind=b"Placed"):
    own_id = str(uuid.uuid4())
    headers = [("id", own_id.encode()), ("type", kind), *headers]
    return Event(own_id, topic, key, value, headers, 0, key, len(value or b""))


def sqs_sink(gateway, queue, **settings):
    sink = SqsSink(SqsSettings(queue=queue, endpoint_url=gateway.url, **settings), "r")
    sink.max_delay_s = 0.5
    return sink


async def deliver(sink, *events):
    async with asyncio.timeout(60):
        await (await sink.publish(batch_of(list(events))))
