"""Keeps events from a topic without subscribers, where SNS would discard them."""

import asyncio
import math
import time
from collections import defaultdict
from contextlib import suppress
from typing import Final

from cdc.errors import SinkUnavailable
from cdc.sinks.aws.errors import Denied, Invalid
lazy from cdc.sinks.aws.address import Address
lazy from cdc.sinks.aws.client import Client

RECHECK_S: Final = 10.0
"""How long a topic is trusted to still have a subscriber."""


class NoSubscriber(SinkUnavailable):
    """The topic has no confirmed subscription."""

    def __init__(self, address: Address) -> None:
        super().__init__(
            f"topic {address.name} has no confirmed subscription, so SNS would discard"
            " its events",
            hint=f"subscribe a consumer's queue to {address.name}; if nobody is meant"
            " to read it, subscribe a queue with a short retention period",
        )


class Subscriptions:
    """Remembers which topics had a subscriber a moment ago."""

    def __init__(self) -> None:
        self._trusted_until: dict[Address, float] = {}
        self._locks: defaultdict[Address, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def require(self, client: Client, address: Address) -> None:
        """Raise NoSubscriber if a topic is known to have none."""
        async with self._locks[address]:  # concurrent batches share one answer
            if time.monotonic() >= self._trusted_until.get(address, -math.inf):
                if await _lacks_subscriber(client, address):
                    raise NoSubscriber(address)
                self._trusted_until[address] = time.monotonic() + RECHECK_S


async def _lacks_subscriber(client: Client, address: Address) -> bool:
    """Return whether a topic has no confirmed subscription; False if SNS does not say.

    The topic's count of subscriptions lags behind, so the list is asked first. That
    needs another permission, and has a much lower request quota.
    """
    with suppress(SinkUnavailable, Invalid):
        return not await _lists_subscriber(client, address)
    with suppress(Denied, Invalid):
        found = await client.call(
            "get_topic_attributes", address, TopicArn=address.text
        )
        return bool(found.get("Attributes", {}).get("SubscriptionsConfirmed") == "0")
    return False


async def _lists_subscriber(client: Client, address: Address) -> bool:
    parameters = {"TopicArn": address.text}
    while True:
        page = await client.call("list_subscriptions_by_topic", address, **parameters)
        # One that is not confirmed has a word, such as PendingConfirmation, for an ARN.
        arns = (one.get("SubscriptionArn", "") for one in page.get("Subscriptions", ()))
        if any(arn.startswith("arn:") for arn in arns):
            return True
        if not page.get("NextToken"):
            return False
        parameters["NextToken"] = page["NextToken"]
