"""A test's message looks like one that ``emit()`` has sent through a broker."""

from decimal import Decimal
from enum import Enum

import pytest

from walferry import UsageError
from walferry.inbox.message import event_id, read
from walferry.testing import Emitted, make_message


class Kind(Enum):
    PLACED = "OrderPlaced"


def test_parts_are_encoded_as_emit_does():
    message = make_message(Kind.PLACED, {"total": Decimal("1.50")}, 4711)

    assert (message.type, message.key_text) == ("OrderPlaced", "4711")
    assert message.json() == {"total": "1.50"}


@pytest.mark.parametrize(
    ("payload", "value"), [(None, None), (b"\0\xff", b"\0\xff"), ("é", '"é"'.encode())]
)
def test_only_null_and_binary_payloads_are_not_encoded(payload, value):
    assert make_message("OrderPlaced", payload).value == value


def test_messages_have_their_own_ids_and_are_ordered_by_key():
    messages = [make_message("OrderPlaced", {}, key) for key in (0, "0", 1, None)]

    first, same, other, unkeyed = (message.ordered_by for message in messages)
    assert first == same
    assert first not in {other, None}
    assert unkeyed is None
    assert len(set(map(event_id, messages))) == 4


def test_payload_that_emit_refuses_is_refused():
    with pytest.raises(UsageError, match="payload"):
        make_message("OrderPlaced", {1})


def test_emitted_events_are_ordered_by_topic_and_key():
    order, again, customer = (
        read(
            Emitted(
                id="a",
                aggregate_type=about,
                key="1",
                type="T",
                payload=None,
                headers={},
            )
        )
        for about in ("order", "order", "customer")
    )

    assert (order.topic, order.id, order.type) == ("outbox.event.order", "a", "T")
    assert order.ordered_by == again.ordered_by != customer.ordered_by
