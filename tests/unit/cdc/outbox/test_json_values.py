import tracemalloc

import orjson
import pytest

from cdc.outbox.json_values import as_json, dumps, from_json
from cdc.parking.entry import checksum_of
from cdc.parking.log import ParkedLog, document_of, event_in, reject
from tests.unit.cdc.outbox.rows import PLAIN, make

TEXT = '€"\0😀ab'.encode() * 50_000


@pytest.mark.parametrize(
    "value", [None, 7, b"\0", b"\xff", TEXT, TEXT + b"\xe2\x82"], ids=range(6)
)
def test_large_values_are_serialized_like_small_ones(value):
    document = dumps(["\0", value, {"again": value}])

    assert document == orjson.dumps(["\0", as_json(value), {"again": as_json(value)}])
    assert from_json(orjson.loads(document)[1]) == value


def test_parking_copies_a_large_value_once():
    value = "😀".encode() + b"x" * 20_000_000
    refused, log = reject(make(PLAIN, payload=value), "why"), ParkedLog("relay")
    tracemalloc.start()
    try:
        document = document_of(refused)
        log.take(log.key_of("name"), document)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 1.5 * len(value)
    assert log.entries["name"].checksum == checksum_of(value)
    assert event_in(document, PLAIN, now_ms=0).value == value
