import pytest

from cdc.errors import SinkUncertain
from cdc.outbox import Event
from cdc.sinks.kafka.client.batches import KafkaDelivery
from cdc.sinks.kafka.topic_queues import TopicQueues, pauses_s


def events(count: int) -> list[Event]:
    return [Event(str(n), "t", b"k", b"v", [], 0, b"k", 100) for n in range(count)]


def delivery() -> KafkaDelivery:
    return KafkaDelivery()


async def test_waiting_events_are_released_in_order_before_the_topic_is_unblocked() -> (
    None
):
    missing = TopicQueues("host:1")
    first, second = delivery(), delivery()
    missing.add("t", events(1), first)
    missing.add("t", events(2), second)

    for expected in (first, second):
        held = missing.first("t")
        assert held is not None
        assert held.delivery is expected
        assert "t" in missing
        missing.release("t", held)
        await expected

    assert missing.first("t") is None
    assert "t" not in missing


async def test_waiting_events_are_counted_in_one_line_per_topic() -> None:
    missing = TopicQueues("host:1")
    missing.add("a", events(1), delivery())
    missing.add("b", events(2), delivery())
    missing.add("a", events(3), delivery())

    assert missing.lines({"b": "cannot be made: policy"}) == [
        (
            "topic 'a' does not exist on Kafka at host:1 (kafka-topics.sh"
            " --bootstrap-server host:1 --create --topic a), 4 events wait"
        ),
        "topic 'b' cannot be made: policy, 2 events wait",
    ]
    first = missing.first("a")
    assert first is not None
    missing.release("a", first)
    assert missing.lines({})[0].endswith("3 events wait")


async def test_failure_fails_every_delivery_and_clears_the_queue() -> None:
    missing = TopicQueues("host:1")
    waiting = delivery()
    missing.add("a", events(1), waiting)
    held = missing.first("a")
    assert held is not None

    missing.fail(SinkUncertain("left"))
    missing.release("a", held)

    assert missing.topics == []
    with pytest.raises(SinkUncertain, match="left"):
        await waiting


def test_retry_delay_doubles_up_to_five_seconds() -> None:
    pauses = pauses_s()

    assert [round(next(pauses), 1) for _ in range(7)] == [0.2, 0.4, 0.8, 1.6, 3.2, 5, 5]
