"""Task headers that jsonb cannot store reach RabbitMQ as Celery would encode them."""

import json
from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace

import pytest
from amqp.serialization import dumps

from cdc.sinks.rabbitmq.prebuilt import prebuilt_message
from walferry.tasks.amqp import PREBUILT_HEADER, Message, message_row


def published(headers, **overrides):
    row = message_row("id", "task", Message("", "q", b"", {"headers": headers}))
    header = json.dumps(json.loads(row.headers)[PREBUILT_HEADER] | overrides)
    event = SimpleNamespace(
        headers=[(PREBUILT_HEADER, header)], value=b'""', event_id="id"
    )
    return prebuilt_message(event).properties


@pytest.mark.parametrize(
    "value",
    ["a\0b", "\udc00", b"\xff", Decimal("-1.50"), datetime(2026, 1, 2, tzinfo=UTC)],
    ids=ascii,
)
def test_header_is_restored_exactly(value):
    headers = {"a": value, "b": [1, {"c": value}]}

    assert dumps("F", [headers]) in published(headers)


@pytest.mark.parametrize(
    "typed", [7, [[["b", "c"], "base64", ""]], [[["a"], "decimal", [1]]]]
)
def test_malformed_typed_headers_are_rejected(typed):
    with pytest.raises(ValueError, match="typed_headers"):
        published({"a": 1}, typed_headers=typed)
