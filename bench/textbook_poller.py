"""The poller that teams write themselves: SKIP LOCKED, publish, DELETE, commit.

    python -m bench.textbook_poller DSN SERVERS PREFIX

It is given every cheap advantage: large batches in index order, pipelined sends, a
payload that is never parsed, and uvloop. It delivers at least once.
"""

import asyncio
import sys
from typing import Final

import psycopg
import uvloop
from aiokafka import AIOKafkaProducer

INTERVAL_S: Final = 0.1
_BATCH: Final = 1_000
_SELECT: Final = f"""
SELECT id::text, aggregatetype, aggregateid, type, payload::text, headers
  FROM outbox ORDER BY txid, seq LIMIT {_BATCH} FOR UPDATE SKIP LOCKED"""
_DELETE: Final = "DELETE FROM outbox WHERE id = ANY(%s::uuid[])"


async def poll(dsn: str, servers: str, prefix: str) -> None:
    """Relay until the process is ended."""
    async with (
        AIOKafkaProducer(
            bootstrap_servers=servers, enable_idempotence=True, max_batch_size=256 << 10
        ) as producer,
        await psycopg.AsyncConnection.connect(dsn, application_name=prefix) as db,
    ):
        while True:
            rows = await (await db.execute(_SELECT)).fetchall()
            sent = []
            for event_id, about, key, kind, payload, more in rows:
                named = {"id": event_id, "type": kind, **(more or {})}
                headers = [(name, value.encode()) for name, value in named.items()]
                record = f"{prefix}.{about}", payload.encode(), key.encode()
                sent.append(await producer.send(*record, headers=headers))
            if rows:
                await asyncio.gather(*sent)
                await db.execute(_DELETE, [[row[0] for row in rows]])
            await db.commit()
            if len(rows) < _BATCH:
                await asyncio.sleep(INTERVAL_S)


if __name__ == "__main__":
    uvloop.run(poll(*sys.argv[1:]))
