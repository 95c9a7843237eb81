"""Metadata version 10 has the same bytes with every release of aiokafka."""

from io import BytesIO

from cdc.sinks.kafka.client.protocol import TopicsRequest, id_of, may_write

REQUEST = TopicsRequest(["a"]).prepare({3: (0, 12)})


def test_request_and_its_header_end_with_tagged_fields():
    header = REQUEST.build_request_header(correlation_id=7, client_id="c")

    assert header.encode() == bytes.fromhex("0003 000a 00000007 000163 00")
    assert REQUEST.encode() == bytes.fromhex(f"02 {'00' * 16} 0261 00  00 00 01 00")


def test_unknown_tagged_fields_are_skipped():
    tags = "02 00 01 ff 05 03 ffffff"
    topic = f"0000 0261 {'ab' * 16} 00 01 00000100 {tags}"
    body = f"00000000 01 00 00000001 03 {topic} {topic} 80000000 {tags}"
    frame = BytesIO(bytes.fromhex(f"00000007 {tags} {body}"))

    header = REQUEST.parse_response_header(frame)
    topics = REQUEST.RESPONSE_TYPE.decode(frame).topics

    assert (header.correlation_id, frame.read()) == (7, b"")
    assert [(id_of(one), may_write(one)) for one in topics] == [("ab" * 16, False)] * 2
