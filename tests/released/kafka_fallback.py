"""Records what 0.10.1 left in Kafka when it was killed during a fallback.

    python -m tests.released.kafka_fallback CHECKOUT NAME

Each recording has the records of the position topic, and the values in the event topic.
The position is after the first of two events. Later releases have no fallback.
"""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

from cdc.local import LocalKafka
from tests.released.capture import HERE
from tests.servers.kafka import Topics

# Runs in the release's checkout, with its sink and its stand-ins for the brokers.
PUBLISH = """
import asyncio, sys
from cdc.sinks.kafka.client import options
from tests.integration.sinks.kafka.events import batch
from tests.integration.sinks.kafka.exactly_once.relay import Relay, event, prepared
from tests.integration.sinks.kafka.exactly_once.test_fallback import Coordinator
from tests.integration.sinks.kafka.exactly_once.test_fence_safety import Redpanda

async def publish(servers, cause):
    async with (Redpanda if cause == "redpanda" else Coordinator)(servers) as broker:
        broker.error = 53 if cause == "transactional_id" else 0
        if cause == "unreadable_topic":
            options._CODECS["zstd"] = 4, lambda: False
        relay = Relay(await prepared(broker.address, cause))
        async with relay.leading() as sink:
            await (await sink.publish(batch(event(cause, 100))))
            sink.positions._offsets_due_at = 0
            await relay.store(101)
            await (await sink.publish(batch(event(cause, 200))))
            assert sink.active_fallbacks and not sink.appends_once

asyncio.run(publish(*sys.argv[1:]))
"""


async def record(checkout, servers, cause):
    async with Topics(servers, cause) as topics:
        await topics.create(cause, configs={"compression.type": "zstd"})
        command = [sys.executable, "-P", "-B", "-c", PUBLISH, servers, cause]
        await asyncio.to_thread(
            subprocess.check_call, command, env={"PYTHONPATH": checkout}
        )
        stored = await topics.read_to_end(f"{cause}.positions")
        events = await topics.read_to_end(cause)
    return {
        "positions": [[one.key.decode(), one.value.decode()] for one in stored],
        "events": [one.value.decode() for one in events],
    }


if __name__ == "__main__":
    release = Path(sys.argv[1]).resolve()
    with LocalKafka() as kafka:
        recording = {
            cause: asyncio.run(record(release, kafka.bootstrap_servers, cause))
            for cause in ("transactional_id", "redpanda", "unreadable_topic")
        }
    path = HERE / sys.argv[2] / "kafka_fallback.json"
    path.write_text(json.dumps(recording, indent=1) + "\n")
