"""Keeps events from a topic without a subscription, where Pub/Sub would discard them.

Pub/Sub acknowledges such events all the same, so the relay has to ask beforehand.

Those lookups share a quota with all programs in the project, and publishing does not.
While it is exhausted, Pub/Sub's last answer stands.
"""

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from cdc.errors import SinkUnavailable
from cdc.sinks.failures import RateLimited
from cdc.sinks.pubsub.errors import Denied, Invalid, Missing
from cdc.sinks.sender import MAX_TOPICS
lazy from cdc.sinks.pubsub.client import Client

RECHECK_S: Final = 10.0
"""How long a topic is trusted to still have a subscription."""
_TOPICS_PER_RECHECK: Final = 100
"""More topics are asked less often, to spare the project's quota of admin requests."""


class NoSubscription(SinkUnavailable):
    """The topic has no subscription."""

    def __init__(self, topic: str) -> None:
        super().__init__(
            f"{topic} has no subscription, so Pub/Sub would discard its events",
            hint=f"create one: CDC_PUBSUB__TOPIC={topic} cdc init --queue NAME. If it"
            " will have several, stop the relay until all exist: the first ends the"
            " wait",
        )


async def subscriptions_of(client: Client, topic: str) -> list[str]:
    """Return the paths that Pub/Sub lists as a topic's subscriptions."""
    return await client.listed("ListTopicSubscriptions", "subscriptions", topic=topic)


def is_attached(subscription: Any, topic: str) -> bool:
    """Return whether a subscription receives a topic's events.

    It stops for good if it is detached, or if the topic is deleted and created again.
    """
    theirs, ours = str(subscription.topic).split("/"), topic.split("/")
    if subscription.detached or theirs[2:] != ours[2:]:
        return False
    # A project's id cannot be compared with its number, and either may be in a path.
    return theirs[1] == ours[1] or theirs[1].isdecimal() != ours[1].isdecimal()


async def require_subscription(client: Client, topic: str) -> None:
    """Raise NoSubscription, or Missing if the topic itself does not exist."""
    for path in await subscriptions_of(client, topic):
        try:
            with suppress(Missing):
                found = await client.call("GetSubscription", subscription=path)
                if is_attached(found, topic):
                    return
        except Denied:  # it may belong to another project
            return
    try:  # this only tells which of the two is missing
        await client.call("GetTopic", topic=topic)
    except Missing:
        raise
    except SinkUnavailable as exc:
        raise NoSubscription(topic) from exc
    raise NoSubscription(topic)


@dataclass(slots=True)
class _Answer:
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    expires_at: float = 0.0
    error: SinkUnavailable | None = None
    has_subscription: bool = False  # when Pub/Sub last said

    def update(self, problem: SinkUnavailable | None) -> None:
        """Take in the result of a lookup, which is None if it found a subscription."""
        if problem is None or isinstance(problem, NoSubscription | Missing):
            self.has_subscription = problem is None
        stands = self.has_subscription and isinstance(problem, RateLimited)
        self.error = None if stands else problem


class Subscriptions:
    """Remembers which topics had a subscription a moment ago."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._answers: dict[str, _Answer] = {}

    async def require(self, topic: str) -> None:
        """Raise SinkUnavailable unless a topic is known to have a subscription."""
        if topic not in self._answers:
            if len(self._answers) >= MAX_TOPICS:
                self.forget(next(iter(self._answers)))
            self._answers[topic] = _Answer()
        answer, asked_at = self._answers[topic], time.monotonic()
        async with answer.lock:  # concurrent requests share one answer, even a failure
            if asked_at >= answer.expires_at:
                answer.update(await self._problem(topic))
                trust_s = RECHECK_S * max(1, len(self._answers) / _TOPICS_PER_RECHECK)
                answer.expires_at = time.monotonic() + (0 if answer.error else trust_s)
        if answer.error:
            raise answer.error.with_traceback(None)

    def forget(self, topic: str) -> None:
        """Ask again at the topic's next use."""
        self._answers.pop(topic, None)

    async def _problem(self, topic: str) -> SinkUnavailable | None:
        try:
            await require_subscription(self._client, topic)
        except SinkUnavailable as exc:
            return exc
        except Invalid as exc:  # no event is to blame
            return SinkUnavailable(str(exc), hint="correct CDC_PUBSUB__TOPIC")
        return None
