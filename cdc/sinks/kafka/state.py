"""The state that the Kafka sink keeps across reconnects."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from cdc.sinks.kafka.rejections import LearnedLimits

if TYPE_CHECKING:
    from collections.abc import Callable

    from cdc.sinks.interface import TopicCount
    from cdc.sinks.kafka.settings import KafkaSettings


@dataclass(slots=True)
class SinkState:
    """State that lives as long as the sink, and is shared by its components.

    Attributes:
        client_id: shown in the broker's logs and quotas; also the transactional id.
        before_send: raises if another relay may have taken over.
        learned: limits learned from the broker's rejections, so that a retry does not
            fail in the same way.
        taken: each topic's number of acknowledged events, and the time of its latest
            acknowledgement.
        lost_topics: when each topic was found to be deleted or truncated, in Unix
            milliseconds.
        max_message_bytes: each topic's ``max.message.bytes``; 0 if the topic's settings
            cannot be read.
        is_silent: whether the relay has logged that the broker does not answer
            (``broker_silent``). The next acknowledged batch resets this.
        unfenced_since: the event loop time at which the relay began trying to fence its
            earlier runs; None once that has succeeded.

    """

    settings: KafkaSettings
    client_id: str
    before_send: Callable[[], None]
    learned: LearnedLimits = field(default_factory=LearnedLimits)
    taken: dict[str, TopicCount] = field(default_factory=dict)
    lost_topics: dict[str, int] = field(default_factory=dict)
    max_message_bytes: dict[str, int] = field(default_factory=dict)
    is_silent: bool = False
    unfenced_since: float | None = None
