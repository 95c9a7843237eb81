"""Emits and reads Avro events with Confluent's schema registry.

The outbox needs a ``bytea`` payload, see docs/kafka.md. In that column, a payload that
is not ``bytes`` is stored as JSON text.

Install ``fastavro`` and ``confluent-kafka[avro]``, and set REGISTRY_URL.
"""

import io
import json
import os
from typing import Any

import fastavro
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from psycopg import Connection

from walferry import emit

ORDER_PLACED = {
    "type": "record",
    "name": "shop.OrderPlaced",
    "fields": [{"name": "total", "type": "long"}],
}
registry = SchemaRegistryClient.new_client({"url": os.environ["REGISTRY_URL"]})
# Register at startup, so that no transaction waits for the registry. The subject is the
# record's name, because one topic carries all event types of an aggregate.
schema_id = registry.register_schema(
    "shop.OrderPlaced", Schema(json.dumps(ORDER_PLACED), "AVRO")
)
schema = fastavro.parse_schema(ORDER_PLACED)

# Consumers use the standard deserializer. With an inbox, call it on `event.value` in
# the handler, so that a parked event keeps its original bytes.
deserialize = AvroDeserializer(registry)


def order_placed(connection: Connection, order_id: int, event: dict[str, Any]) -> None:
    # Keep both checks. Without `validate`, fastavro can turn 1.9 into the integer 1.
    # Without `strict_allow_default`, it drops a misspelled field.
    fastavro.validate(event, schema)
    value = io.BytesIO()
    value.write(b"\0" + schema_id.to_bytes(4, "big"))  # Confluent's wire format
    fastavro.schemaless_writer(value, schema, event, strict_allow_default=True)
    emit(connection, "order", order_id, "OrderPlaced", value.getvalue())
