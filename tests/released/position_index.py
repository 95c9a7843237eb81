"""Records a position topic that is long enough for a release to index it.

The recording lists every record from offset 0, as key, value and number of repetitions.
"""

import asyncio
import subprocess
import sys
from itertools import groupby

from cdc.local import LocalKafka
from tests.released.capture import write_json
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


async def play(checkout, servers):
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


def record(checkout, folder):
    with LocalKafka() as kafka:
        recording = asyncio.run(play(checkout, kafka.bootstrap_servers))
    write_json(folder / "position_index.json", recording)
