"""The settings that the tests of exactly-once delivery share."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from tests.integration.sinks.kafka.exactly_once.relay import (
    prepared,
)

if TYPE_CHECKING:
    from cdc.sinks.kafka.settings import KafkaSettings


@pytest.fixture
async def settings(kafka: Any, topic: str) -> KafkaSettings:
    """Sink settings with a position topic that is unique to this test."""
    return await prepared(kafka.bootstrap_servers, topic)
