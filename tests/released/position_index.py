"""Records a position topic that is long enough for a release to index it.

    python -m tests.released.position_index CHECKOUT NAME

The recording lists every record from offset 0, as key, value and number of repetitions.
"""

import asyncio
import json
import subprocess
import sys
from itertools import groupby
from pathlib import Path

from cdc.local import LocalKafka
from tests.released.capture import HERE
from tests.servers.kafka import Topics

TOPIC = "walferry.positions"
# Only the index leads to the idle relay, and to the position that beats a stale one.
STORE = """
import asyncio, sys
from cdc.sinks import StoredPosition
from cdc.sinks.kafka.settings import KafkaSettings
from cdc.sinks.kafka.stores.positions import KafkaPositions

async def write(name, term, times=1):
    document = b'{"term": %d}' % term
    async with KafkaPositions(KafkaSettings(bootstrap_servers=sys.argv[1])) as store:
        for _ in range(times):
            await store.write(StoredPosition(name, term, document))

asyncio.run(write("café", 2))
asyncio.run(write("café", 3))
asyncio.run(write("shop", 5))
asyncio.run(write("shop", 4, 900))
"""


async def record(checkout, servers):
    async with Topics(servers, TOPIC) as topics:
        await topics.create(TOPIC, configs={"cleanup.policy": "compact"})
        command = [sys.executable, "-P", "-c", STORE, servers]
        await asyncio.to_thread(
            subprocess.check_call, command, env={"PYTHONPATH": checkout}
        )
        records = await topics.read_to_end(TOPIC)
    assert [one.offset for one in records] == list(range(len(records)))
    pairs = ((one.key.decode(), one.value and one.value.decode()) for one in records)
    return [[*pair, len(list(same))] for pair, same in groupby(pairs)]


if __name__ == "__main__":
    with LocalKafka() as kafka:
        release = Path(sys.argv[1]).resolve()
        recording = asyncio.run(record(release, kafka.bootstrap_servers))
    path = HERE / sys.argv[2] / "position_index.json"
    path.write_text(json.dumps(recording, indent=1) + "\n")
