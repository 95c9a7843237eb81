"""Inferring a queue's arguments from the broker's errors, and judging them."""

import pytest

from cdc.sinks.rabbitmq.queue_arguments import (
    QueueSettings,
    fatal_delivery_limit,
    first_guess,
    losses,
    reorders_when_full,
    safe_arguments,
)
from walferry.inbox.brokers.queues.rabbitmq import _MANY_DELIVERIES

REFUSAL = "PRECONDITION_FAILED - inequivalent arg '{}' for queue 'q' in vhost '/': {}"


@pytest.mark.parametrize(
    ("name", "text", "corrected"),
    [
        (
            "x-max-length",
            "received none but current is the value '10' of type 'signedint'",
            QueueSettings(arguments={"x-max-length": 10}),
        ),
        (
            "x-overflow",
            "received none but current is the value 'drop-head' of type 'longstr'",
            QueueSettings(arguments={"x-overflow": "drop-head"}),
        ),
        (
            "x-other",
            "received none but current is the value '1.5' of type 'double'",
            QueueSettings(arguments={"x-other": "1.5"}),
        ),
        (
            "x-single-active-consumer",
            "received none but current is the value 'true' of type 'bool'",
            QueueSettings(arguments={"x-single-active-consumer": True}),
        ),
        (
            "durable",
            "received 'true' but current is 'false'",
            QueueSettings(durable=False),
        ),
        (
            "auto_delete",
            "received 'false' but current is 'true'",
            QueueSettings(auto_delete=True),
        ),
        (
            "x-queue-type",
            "received 'classic' but current is 'quorum'",
            QueueSettings(arguments={"x-queue-type": "quorum"}),
        ),
        ("exclusive", "received 'false' but current is 'true'", None),
    ],
)
def test_queue_argument_is_inferred_from_the_broker_error(
    name: str, text: str, corrected: QueueSettings | None
) -> None:
    assert QueueSettings().corrected(REFUSAL.format(name, text)) == corrected


def test_absent_queue_argument_is_inferred_from_the_broker_error() -> None:
    text = "received the value '10' of type 'signedint' but current is none"
    queue = QueueSettings(arguments={"x-max-length": 10})

    assert queue.corrected(REFUSAL.format("x-max-length", text)) == QueueSettings()
    assert queue.corrected("PRECONDITION_FAILED - something else") is None


@pytest.mark.parametrize("version", [3, 4])
def test_recommended_queue_arguments_cannot_lose_messages(version: int) -> None:
    assert losses(QueueSettings(arguments=safe_arguments(version)), version) == []


@pytest.mark.parametrize(
    ("queue", "text"),
    [
        (QueueSettings(durable=False), "a restart of the broker removes it"),
        (QueueSettings(auto_delete=True), "it is removed with its last consumer"),
        (
            QueueSettings(arguments={"x-expires": 5, "x-dead-letter-exchange": "d"}),
            "it is removed when nobody has used it for 5 ms",
        ),
        (
            QueueSettings(arguments={"x-message-ttl": 5}),
            "it drops events after 5 ms",
        ),
        (
            QueueSettings(arguments={"x-max-length": 5, "x-overflow": "drop-head"}),
            "it drops its oldest events when it is full (x-max-length)",
        ),
        (
            QueueSettings(arguments={"x-queue-type": "quorum"}),
            "it drops events after 20 redeliveries",
        ),
    ],
)
def test_lossy_arguments_are_reported(queue: QueueSettings, text: str) -> None:
    assert losses(queue, 4) == [text]


def test_dead_lettering_and_reject_publish_are_not_losses() -> None:
    kept = {"x-max-length": 5, "x-message-ttl": 5, "x-dead-letter-exchange": "dead"}
    refused = {"x-max-length-bytes": 5, "x-overflow": "reject-publish"}

    assert losses(QueueSettings(arguments=kept), 4) == []
    assert losses(QueueSettings(arguments=refused), 4) == []
    assert losses(QueueSettings(arguments={"x-queue-type": "quorum"}), 3) == []


@pytest.mark.parametrize(
    ("arguments", "reorders"),
    [
        ({"x-max-length": 5, "x-overflow": "reject-publish"}, True),
        ({"x-max-length-bytes": 5, "x-overflow": "reject-publish-dlx"}, True),
        ({"x-max-length": 5}, False),
        ({"x-overflow": "reject-publish"}, False),
        ({"x-max-length": 5, **safe_arguments(4)}, False),
    ],
)
def test_only_a_classic_queue_that_rejects_reorders(arguments, reorders):
    for known in {}, first_guess().arguments:
        assert (
            reorders_when_full(QueueSettings(arguments=known | arguments)) == reorders
        )


@pytest.mark.parametrize("limit", [None, *range(-1, 6)])
def test_limit_is_fatal_if_the_consumer_would_store_too_late(limit):
    given = {} if limit is None else {"x-delivery-limit": limit}
    of_workers = given | {"x-dead-letter-exchange": "dead"}
    ordered = of_workers | {"x-single-active-consumer": True}
    fatal = limit if limit in range(_MANY_DELIVERIES) else None

    assert [
        fatal_delivery_limit(QueueSettings(arguments=one))
        for one in (given, ordered, of_workers)
    ] == [fatal, fatal, None]
