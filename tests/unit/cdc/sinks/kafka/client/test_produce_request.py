"""Our Produce encoder and decoder agree with aiokafka's."""

from io import BytesIO

import pytest
from aiokafka.protocol import produce as library

from cdc.sinks.kafka.client.produce_request import Response, encode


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


@pytest.mark.parametrize("details", [([], None), ([], "why"), ([(2, None)], None)])
def test_response_encoded_by_aiokafka_is_decoded_correctly(details):
    topics = [("a", [(0, 0, 2**40, -1, 5, [], None), (1, 87, -1, -1, 0, *details)])]
    data = BytesIO(b"head" + library.ProduceResponse_v8.SCHEMA.encode([topics, 25]))
    data.seek(4)

    response = Response.decode(data)

    assert (response.topics, response.throttle_time_ms) == (topics, 25)
