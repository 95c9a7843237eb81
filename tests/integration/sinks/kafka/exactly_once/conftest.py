"""The settings that the tests of exactly-once delivery share."""

from typing import Any

import pytest

from tests.integration.sinks.kafka.exactly_once.relay import (
    prepared,
)
lazy from cdc.sinks.kafka.settings import KafkaSettings


@pytest.fixture
async def settings(kafka: Any, topic: str) -> KafkaSettings:
    """Sink settings with a position topic that is unique to this test."""
    return await prepared(kafka.bootstrap_servers, topic)
