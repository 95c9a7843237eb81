"""The messages of every client are normalized to the same fields."""

from types import SimpleNamespace
from typing import Any

import pytest
from aio_pika import IncomingMessage
from aiokafka import ConsumerRecord
from aiormq.abc import DeliveredMessage
from confluent_kafka import KafkaError
from kombu import Message as KombuMessage
from pamqp import commands
from pamqp.header import ContentHeader
from pika import BasicProperties

from walferry import UsageError
from walferry.inbox.message import (
    Message,
    event_id,
    ordering_keys,
    read,
    require_content,
    require_storable_id,
    unidentified,
    with_ordering_key,
)

ID = "0197a3a0-0000-7000-8000-000000000001"
HEADERS = [("id", ID.encode()), ("type", b"OrderPlaced"), ("note", None)]
AMQP_HEADERS = {"id": ID, "type": "OrderPlaced", "note": None, "cdc.key": "4711"}


def kafka_record(headers: Any = HEADERS, key: bytes | None = b"4711") -> Any:
    return ConsumerRecord("orders", 0, 17, 0, 0, key, b"{}", None, 4, 2, tuple(headers))


class ConfluentMessage:
    """Stands in for confluent-kafka's Message, which only its consumer can create."""

    def __init__(self, error: Any = None) -> None:
        for name, value in {
            "error": error,
            "topic": "orders",
            "partition": 0,
            "offset": 17,
            "key": b"4711",
            "value": b"{}",
            "headers": HEADERS,
        }.items():
            setattr(self, name, lambda value=value: value)


def pika_message(headers: Any, **properties: Any) -> Any:
    method = SimpleNamespace(routing_key="order.placed")
    return method, BasicProperties(headers=headers, **properties), b"{}"


def aio_pika_message() -> Any:
    properties = commands.Basic.Properties(headers=dict(AMQP_HEADERS), message_id=ID)
    delivery = commands.Basic.Deliver(
        "tag", 1, exchange="outbox", routing_key="order.placed"
    )
    header = ContentHeader(0, 2, properties)
    channel: Any = None
    return IncomingMessage(DeliveredMessage(delivery, header, b"{}", channel))


@pytest.mark.parametrize(
    "message",
    [kafka_record(), ConfluentMessage(), SimpleNamespace(raw_message=kafka_record())],
    ids=["aiokafka", "confluent-kafka", "FastStream"],
)
def test_reads_kafka_record(message: Any) -> None:
    assert read(message) == Message(
        topic="orders",
        key=b"4711",
        value=b"{}",
        headers=tuple(HEADERS),
        partition=0,
        offset=17,
        place="orders, partition 0, offset 17",
        ordered_by="orders 4711",
    )


@pytest.mark.parametrize(
    "message",
    [
        aio_pika_message(),
        pika_message(AMQP_HEADERS),
        KombuMessage(
            b"{}",
            headers=AMQP_HEADERS,
            properties={"message_id": ID},
            delivery_info={"routing_key": "order.placed"},
        ),
        SimpleNamespace(raw_message=aio_pika_message()),
    ],
    ids=["aio-pika", "pika", "kombu", "FastStream"],
)
def test_reads_rabbitmq_message(message: Any) -> None:
    assert read(message) == Message(
        topic="order.placed",
        key=b"4711",
        value=b"{}",
        headers=(*HEADERS, ("cdc.key", b"4711")),
        place="routing key order.placed",
        ordered_by="4711",
    )


def test_null_payload_differs_from_an_empty_one() -> None:
    assert read(pika_message({"cdc.null": "1"})).value is None
    assert read(pika_message({})).value == b"{}"


def test_any_key_becomes_storable_text() -> None:
    assert read(kafka_record(key=b"a\0\xff")).ordered_by == r"orders a\0\xff"
    assert read(kafka_record(key=None)).ordered_by is None


def test_key_too_long_to_index_is_hashed() -> None:
    long, other = (read(kafka_record(key=b"a" * 9000 + end)) for end in (b"1", b"2"))
    assert (long.ordered_by or "").startswith("orders sha256 ")
    assert long.ordered_by != other.ordered_by
    assert len(long.ordered_by or "") < 100


def test_read_is_idempotent() -> None:
    message = read(kafka_record())

    assert read(message) is message


def test_reads_a_mapping_as_headers() -> None:
    assert event_id(read({"id": bytearray(b"a"), "n": memoryview(b"b")})) == "a"
    assert event_id(read(BasicProperties(headers={"id": "a"}))) == "a"


def test_rabbitmq_id_falls_back_to_message_id() -> None:
    assert event_id(read(pika_message(None, message_id="m"))) == "m"
    assert event_id(read(pika_message({"id": "a"}, message_id="m"))) == "a"


@pytest.mark.parametrize("headers", [(), [("id", None)], [("id", b"")]])
def test_missing_id_error_locates_the_message(
    headers: Any,
) -> None:
    with pytest.raises(UsageError, match=r"offset 17\) has no header 'id'"):
        event_id(read(kafka_record(headers)))


def test_binary_ids_stay_distinct_and_storable() -> None:
    """Otherwise two 16-byte UUIDs could collide, and one event would be skipped."""
    ids = [event_id(read({"id": b"a\0" + end})) for end in (b"\xfe", b"\xff")]
    assert ids == [r"a\0\xfe", r"a\0\xff"]


def test_numeric_id_is_rejected() -> None:
    with pytest.raises(UsageError, match="has the id 17"):
        event_id(read({"id": "17"}))


def test_unsupported_message_is_rejected() -> None:
    with pytest.raises(UsageError, match=r"builtins\.int is not a supported"):
        read(5)


def test_kafka_error_is_rejected() -> None:
    with pytest.raises(UsageError, match="_PARTITION_EOF"):
        read(ConfluentMessage(KafkaError(KafkaError._PARTITION_EOF)))


@pytest.mark.parametrize("value", [{"paid": True, "note": None}, [1.5], True, None])
def test_deserialized_json_is_serialized_again(value) -> None:
    record = kafka_record()
    record.value = value

    require_content(read(record))
    assert read(record).json() == value


@pytest.mark.parametrize("field", ["key", "value"])
@pytest.mark.parametrize("value", [object(), {1: 2}, {"a": b"b"}])
def test_other_deserialized_objects_cannot_be_parked(field, value) -> None:
    record = kafka_record()
    setattr(record, field, value)

    with pytest.raises(UsageError, match="remove the consumer's deserializer"):
        require_content(read(record))


@pytest.mark.parametrize(
    ("routing_key", "event_type", "ordered_by"),
    [
        ("order.Placed", "Placed", "order 1"),
        ("order.order.placed", "order.placed", "order 1"),
        ("eu.Placed.order", "Placed", "eu.order 1"),
        ("payment", "pay", "payment 1"),
        ("Placed", "Placed", "1"),
        ("order-Placed", "Placed", "1"),
        ("order.Placed", None, "1"),
    ],
)
def test_rabbitmq_aggregate_is_the_routing_key_without_the_type(
    routing_key, event_type, ordered_by
) -> None:
    method, *rest = pika_message({"type": event_type, "cdc.key": "1"})
    method.routing_key = routing_key

    assert ordering_keys(read((method, *rest))) == {ordered_by, "1"}


def test_ordering_key_can_be_replaced_or_removed() -> None:
    message = read(kafka_record())

    assert ordering_keys(with_ordering_key(message, 7)) == {"7"}
    assert ordering_keys(with_ordering_key(message, None)) == set()


def test_faststream_redis_message_is_read_like_its_entry() -> None:
    fields = {b"cdc.key": b"4711", b"cdc.payload": b"{}", b"id": ID.encode()}
    raw = {"type": "stream", "channel": "orders", "message_ids": [b"17-0"]}

    found = read(SimpleNamespace(raw_message=raw | {"data": fields}))

    assert found == read(("orders", "17-0", fields))
    with pytest.raises(UsageError, match="batch=True"):
        read(SimpleNamespace(raw_message=raw | {"type": "bstream", "data": [fields]}))


def test_trimmed_redis_entry_is_named_as_such() -> None:
    with pytest.raises(UsageError, match=r"orders, entry 17-0.*trimmed"):
        read(("orders", "17-0", {}))


@pytest.mark.parametrize("typed", [str, str.encode], ids=["text", "bytes"])
def test_redis_entry_is_read_with_or_without_its_stream_and_id(typed: Any) -> None:
    named = {"cdc.key": "4711", "cdc.payload": "{}", "id": ID, "cdc.null": "note"}
    fields = {typed(name): typed(value) for name, value in named.items()}

    whole = read((typed("orders"), typed("17-0"), fields))

    assert whole == Message(
        topic="orders",
        key=b"4711",
        value=b"{}",
        headers=(("id", ID.encode()),),
        place="orders, entry 17-0",
        ordered_by="orders 4711",
    )
    for part in (read((typed("17-0"), fields)), read(fields)):
        assert (part.key, part.value, event_id(part)) == (b"4711", b"{}", ID)


@pytest.mark.parametrize("typed", [str, str.encode], ids=["text", "bytes"])
def test_redis_entry_without_a_payload_keeps_its_key(typed: Any) -> None:
    fields = {typed("cdc.key"): typed("4711"), typed("id"): typed(ID)}
    with_payload = read(fields | {typed("cdc.payload"): typed("{}")})

    found = read(fields)

    assert (found.key, found.value, event_id(found)) == (b"4711", None, ID)
    assert found.ordered_by == with_payload.ordered_by


def test_rabbitmq_headers_are_not_read_as_a_redis_entry() -> None:
    found = read({"id": ID, "cdc.key": "4711"})

    assert (found.header("cdc.key"), found.ordered_by) == ("4711", None)


def test_id_type_and_key_are_available_as_text():
    full = Message(key="é".encode() + b"\xff", headers=(("id", b"a"), ("type", b"T")))

    assert (full.id, full.type, full.key_text) == ("a", "T", "é\\xff")
    assert (Message().id, Message().type, Message().key_text) == (None, None, None)


def test_substitute_id_is_the_same_only_for_a_redelivery():
    first, again, other = (
        unidentified(Message(place=place, ordered_by="k"), "no id") for place in "aab"
    )

    assert first.event_id == again.event_id != other.event_id
    assert first.message.ordered_by is None


@pytest.mark.parametrize("given", [None, "", "a\0", "é" * 1001], ids=range(4))
def test_id_that_postgres_cannot_index_is_rejected(given):
    require_storable_id("é" * 1000)
    with pytest.raises(UsageError):
        require_storable_id(given)
