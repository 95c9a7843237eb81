"""A typical walbox application: publishes transactions to Kafka with acks=all.

    python walbox_handler.py DSN SLOT PUBLICATION SERVERS PREFIX

It runs in walbox's own environment, and imports nothing from this repository. The
checkpoint is saved on a pooled connection, once for many events.
"""

import asyncio
import sys
from typing import Any

from aiokafka import AIOKafkaProducer
from psycopg_pool import AsyncConnectionPool  # type: ignore[import-not-found]
from walbox import (  # type: ignore[import-not-found]
    ChangeKind,
    CheckpointHandle,
    Transaction,
    Walbox,
    WalboxOptions,
)

_EVENTS_A_CHECKPOINT = 1_000


class Relay:
    """Publishes transactions, and waits for the broker once in a while."""

    def __init__(self, producer: AIOKafkaProducer, prefix: str) -> None:
        self._producer = producer
        self._prefix = prefix
        self._sent: list[asyncio.Future[Any]] = []

    async def handle(self, tx: Transaction, checkpoint: CheckpointHandle) -> None:
        """Send a transaction's events; periodically await them and checkpoint."""
        for change in tx.changes:
            if change.kind != ChangeKind.INSERT:
                continue
            row = change.new
            future = await self._producer.send(
                f"{self._prefix}.{row['aggregatetype']}",
                row["payload"].encode(),
                key=row["aggregateid"].encode(),
                headers=[("id", row["id"].encode()), ("type", row["type"].encode())],
            )
            self._sent.append(future)
        if len(self._sent) >= _EVENTS_A_CHECKPOINT:
            await asyncio.gather(*self._sent)
            self._sent.clear()
            await checkpoint.save(tx.commit_lsn)


async def main() -> None:
    """Relay until ended by a signal."""
    dsn, slot, publication, servers, prefix = sys.argv[1:]
    producer = AIOKafkaProducer(
        bootstrap_servers=servers,
        enable_idempotence=True,
        acks="all",
        linger_ms=5,
        max_batch_size=256 << 10,
    )
    options = WalboxOptions(
        consumer_name=slot, dsn=dsn, slot_name=slot, publication_name=publication
    )
    async with producer, AsyncConnectionPool(dsn, min_size=1, open=False) as pool:
        client = Walbox.build_with_pool(options, pool)
        await client.run(Relay(producer, prefix).handle)


if __name__ == "__main__":
    asyncio.run(main())
