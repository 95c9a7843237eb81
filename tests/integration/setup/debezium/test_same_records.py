"""With an imported configuration, walferry and Debezium publish the same records."""

import json

import pytest
from pydantic import SecretStr

from cdc.setup.debezium import read_catalog, translate
from tests.relays.process import RelayProcess, cdc, environment
from walferry_base.postgres import Target, connect

pytestmark = [pytest.mark.kafka, pytest.mark.slow]

R = "transforms.outbox."
SIDES = "key", "value"
STRING = {
    f"{side}.converter": "org.apache.kafka.connect.storage.StringConverter"
    for side in SIDES
}
JSON = {
    f"{side}.converter": "org.apache.kafka.connect.json.JsonConverter" for side in SIDES
} | {f"{side}.converter.schemas.enable": "false" for side in SIDES}
BINARY = {"value.converter": "io.debezium.converters.BinaryDataConverter"}
KEY, PAYLOAD = R + "table.field.event.key", R + "table.field.event.payload"
TIMESTAMP = R + "table.field.event.timestamp"
PLACEMENT, EXPAND = (
    R + "table.fields.additional.placement",
    R + "table.expand.json.payload",
)
ENVELOPE = {
    PLACEMENT: "type:envelope:eventType,id:envelope,n:envelope,note:envelope,"
    "at:envelope,zoned:envelope,extra:envelope,made:envelope,local:envelope,n:header"
}
NULLS = {EXPAND: "true", R + "table.json.payload.null.behavior": "optional_bytes"}
CONNECTORS = {
    "strings": STRING
    | {
        R + "table.fields.additional.placement": "type:header:eventType,at:header,"
        "zoned:header:time,n:header,mood:header,payload:header,part:partition",
        TIMESTAMP: "at",
    },
    "json": JSON | {R + "table.fields.additional.placement": "type:header"},
    "expanded": JSON | {R + "table.expand.json.payload": "true", KEY: "n"},
    "tombstones": JSON
    | {R + "route.tombstone.on.empty.payload": "true", PAYLOAD: "note", KEY: "note"},
    "schemas": {},
    "schemas-uuid": {KEY: "id", PAYLOAD: "raw"},
    "schemas-serial": {KEY: "n", PAYLOAD: "extra"},
    "schemas-nullable": {KEY: "note", PAYLOAD: "type"},
    "nulls": JSON | NULLS,
    "envelope": JSON | {PLACEMENT: ENVELOPE[PLACEMENT] + ",raw:envelope,mood:envelope"},
    "envelope-expanded": JSON | ENVELOPE | {EXPAND: "true"},
    "envelope-schemas": ENVELOPE,
    "envelope-strings": STRING | ENVELOPE,
    "envelope-tombstones": JSON
    | ENVELOPE
    | {R + "route.tombstone.on.empty.payload": "true", PAYLOAD: "note"},
    "ignored": JSON
    | {
        PLACEMENT: "absent:header,type:header:eventType",
        R + "table.field.additional.missing": "ignore",
        R + "table.field.event.payload.id": "type",
        R + "table.field.event.topic": "type",
        R + "debezium.expand.json.payload": "true",
        "table.expand.json.payload": "true",
    },
    "binary": STRING | BINARY | {PAYLOAD: "raw", KEY: "note"},
}
TABLE = """
CREATE TYPE mood AS ENUM ('good');
CREATE TABLE outbox (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(), n bigserial,
    aggregatetype text NOT NULL, aggregateid varchar(255) NOT NULL,
    type varchar(50) DEFAULT 'Placed', mood mood DEFAULT 'good', payload jsonb,
    extra jsonb NOT NULL DEFAULT '{}', headers jsonb DEFAULT '{"tenant": "a"}',
    note text, raw bytea, part integer, at timestamp, zoned timestamptz,
    made timestamptz NOT NULL DEFAULT now(), local timestamp DEFAULT CURRENT_TIMESTAMP)
"""
INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, payload, note, raw, part, at, zoned)
VALUES ('Order', %s, %s, %s, %s, %s, now() AT TIME ZONE 'UTC' - '2 days'::interval, %s)
"""
KEYS = ["1", "größe", 'a"b\\c/d', "\U0001f600", "\t\n\x1b\x7f\u2028", ""]
NOTES = ["plain", None, "", " ", "\U0001f600"]
TIMES = ["2026-01-31 12:00+02", "2026-01-31 12:00:00.12Z", None]
PAYLOADS = [
    None,
    "{}",
    "[]",
    "null",
    "7",
    '"text"',
    '{"id": 1, "b": null, "arr": []}',
    '{"price": 12.50, "whole": 1.0, "tiny": 0.00001, "large": 123456789.125}',
    '{"long": 9007199254740993, "yes": true}',
    '{"text": "größe \U0001f600 \\" \\u001f"}',
    '{"nested": {"empty": {}, "null": null, "list": ["a", null]}}',
    '{"lines": [{"sku": "a", "n": 1}, {"sku": "b", "n": 2}]}',
    '{"lines": [{"a": 1}, {"b": 2}]}',
    '{"lines": [{"a": 1, "b": null}, {"a": 2, "b": "x"}]}',
    '{"mixed": [1, "a"]}',
    '{"numbers": [1, 2.5]}',
    '{"numbers": [2.5, 1]}',
    '{"matrix": [[1], [2, 3]]}',
    '{"nulls": [null]}',
    '{"deep": {"a": {"b": null}, "c": [{"d": null}], "e": []}}',
]


def normalised(value):
    """Ignore member order: Debezium merges an array's objects through a hash set."""
    return json.loads(value) if value and b'{"lines":[' in value else value


def comparable(records, options):
    """Return records by id, without what each relay adds or is free to choose."""
    own = "cdc.", "__debezium."
    return {
        dict(one.headers)["id"]: {
            "key": one.key,
            "value": normalised(one.value),
            "headers": sorted(it for it in one.headers if not it[0].startswith(own)),
            "partition": None if one.key is None else one.partition,
            "timestamp": one.timestamp if TIMESTAMP in options else None,
        }
        for one in records
    }


@pytest.mark.parametrize("options", CONNECTORS.values(), ids=CONNECTORS)
async def test_records_equal_debeziums(worker, source_of, topics, topic, options):
    source = await source_of("15")
    await source.execute(TABLE)
    names = [await topics.create(f"{topic}.{one}.Order", partitions=7) for one in "dw"]
    route = R + "route.topic.replacement"
    config = await worker.start(
        source, options | {route: topic + ".d.${routedByValue}"}
    )
    config |= {route: topic + ".w.${routedByValue}", "slot.name": source.slot + "_w"}
    async with await connect(Target(dsn=SecretStr(source.dsn))) as connection:
        tables = await read_catalog(connection)
    found = translate(
        json.dumps(config), worker_text=worker.properties.read_text(), tables=tables
    )
    settings = environment(source, CDC_KAFKA__STATE_TOPIC=f"{topic}.positions") | {
        k: v if isinstance(v, str) else json.dumps(v) for k, v in found.settings.items()
    }
    code, *output = await cdc("init", "--yes", settings=settings)
    assert code == 0, output

    payloads = PAYLOADS
    if EXPAND in options and "envelope" in options.get(PLACEMENT, ""):
        # Debezium's task fails on an array in an expanded envelope.
        payloads = [one for one in PAYLOADS if one != "[]"]
    for n, payload in enumerate(payloads):
        key, note, time = (one[n % len(one)] for one in (KEYS, NOTES, TIMES))
        raw = payload and b"\0\xff" + payload.encode()
        await source.execute(INSERT, key, payload, note, raw, n % 4 or None, time)
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        theirs, ours = [
            comparable(await topics.read(name, len(payloads), 60), options)
            for name in names
        ]

    differences = [
        f"{part}: Debezium {value!r}, walferry {ours[event_id][part]!r}"
        for event_id, record in theirs.items()
        for part, value in record.items()
        if value != ours[event_id][part]
    ]
    assert not differences, "\n".join(differences)
