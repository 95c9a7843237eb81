"""Our Produce encoder and decoder agree with aiokafka's."""

import pytest
from aiokafka.protocol import produce as library

from cdc.sinks.kafka.client.produce_request import decode, encode


@pytest.mark.parametrize("version", range(3, 9))
@pytest.mark.parametrize("size", [70, 100_000])
def test_encoded_request_matches_aiokafka_byte_for_byte(version, size):
    batch = bytearray(size)
    topics = {"a": [(0, batch), (7, bytearray(b"x"))], "b": [(1, batch)]}
    request = getattr(library, f"ProduceRequest_v{version}")(
        None, -1, 500, [*topics.items()]
    )
    header = request.build_request_header(correlation_id=9, client_id="ü")
    expected = header.encode() + request.encode()

    parts = encode(topics, version, 9, "ü", 500)

    assert b"".join(parts) == len(expected).to_bytes(4) + expected
    assert any(part is batch for part in parts) == (size > 70)


@pytest.mark.parametrize("details", [([], "why"), ([(2, None)], None)])
def test_error_details_are_decoded(details):
    topics = [("a", [(0, 0, 2**40, -1, 5, [], None), (1, 87, -1, -1, 0, *details)])]
    body = library.ProduceResponse_v8.SCHEMA.encode([topics, 25])

    assert decode(body, 8) == (topics, 0.025)


@pytest.mark.parametrize(("version", "details"), [(7, ()), (8, ([], None))])
def test_response_without_details_is_decoded(version, details):
    entries = [(0, 0, 2**40, -1, 5), (1, 87, -1, -1, 0)]
    topics = [(name, [entry + details for entry in entries]) for name in ("a", "bc")]
    body = getattr(library, f"ProduceResponse_v{version}").SCHEMA.encode([topics, 25])

    assert decode(body, version) == ([("a", entries), ("bc", entries)], 0.025)
