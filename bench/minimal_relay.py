"""The least that a relay in Python can do: the reference for CPU time.

    python -m bench.minimal_relay DSN SLOT KAFKA TOPIC

It reads each message at once, and hands every row to librdkafka. It stores no position,
confirms nothing, monitors nothing, and knows only the default outbox's columns.
"""

import select
import struct
import sys
from typing import Final

import psycopg
from confluent_kafka import Producer

_TAG_AT: Final = 25
_VALUES_AT: Final = 33
_LENGTH: Final = struct.Struct("!xI")


def _values(frame: bytes) -> list[bytes]:
    """Return an Insert's id, aggregatetype, aggregateid, type and payload."""
    values, end = [], _VALUES_AT
    for _ in range(5):
        start = end + _LENGTH.size
        end = start + _LENGTH.unpack_from(frame, end)[0]
        values.append(frame[start:end])
    return values


def _delivered(error: object, _record: object) -> None:
    if error:
        raise RuntimeError(error)


def main() -> None:
    dsn, slot, servers, topic = sys.argv[1:]
    producer = Producer(
        {
            "bootstrap.servers": servers,
            "enable.idempotence": True,
            "linger.ms": 0,
            "socket.nagle.disable": True,
        }
    )
    connection = psycopg.connect(
        dsn, replication="database", autocommit=True, options="-c wal_sender_timeout=0"
    )
    server = connection.pgconn
    options = "proto_version '1', publication_names 'walferry'"
    server.exec_(f"START_REPLICATION SLOT {slot} LOGICAL 0/0 ({options})".encode())
    while True:
        select.select([server.socket], [], [])
        server.consume_input()
        while frame := bytes(server.get_copy_data(1)[1]):
            if frame.startswith(b"I", _TAG_AT):
                event_id, _, key, _, payload = _values(frame)
                producer.produce(
                    topic,
                    payload,
                    key,
                    headers=[("id", event_id)],
                    on_delivery=_delivered,
                )
        producer.poll(0)


if __name__ == "__main__":
    main()
