"""Receives from an SQS queue with boto3, which runs in a thread for an event loop.

A FIFO queue delivers nothing of a message group while one of its messages is in flight.
Each receive counts toward the queue's ``maxReceiveCount``, so unfinished messages have
their visibility timeout renewed.
"""

import asyncio
import inspect
import json
import logging
from collections.abc import Sequence
from itertools import batched
from math import ceil, inf
from time import monotonic
from typing import Any, Final

from botocore.exceptions import BotoCoreError, ClientError

from walferry.errors import UsageError
from walferry.inbox.brokers.queues.receiver import Deliveries, QueueReceiver
from walferry.inbox.message import Message, read

_PER_REQUEST: Final = 10
_RECEIVES: Final = "ApproximateReceiveCount"
_AFTER_EMPTY_S: Final = 0.25
_MIN_RECEIVES: Final = 10
_log: Final = logging.getLogger("walferry.inbox")


class SqsReceiver(QueueReceiver):
    """Its receipts are receipt handles."""

    def __init__(self, sqs: Any, url: str, *, is_async: bool) -> None:
        if not hasattr(sqs, "receive_message") or inspect.iscoroutinefunction(
            getattr(sqs, "close", None)
        ):
            raise UsageError("SqsQueue needs a client from boto3.client('sqs')")
        if "://" not in str(url):
            raise UsageError(
                f"SqsQueue needs the queue's URL, not {url!r}: pass"
                " sqs.get_queue_url(QueueName=name)['QueueUrl']"
            )
        name = url.rstrip("/").rpartition("/")[2]
        super().__init__(name, (BotoCoreError, ClientError), is_async=is_async)
        self._sqs = sqs
        self._url = url
        self._visibility_s: int | None = None
        self._renew_at, self._empty_at = inf, -inf
        self._max_receives = inf
        self._at_risk: set[str] = set()  # receipts
        if not name.endswith(".fifo"):
            _log.warning(
                "%r is not a FIFO queue, so events can arrive in any order", name
            )

    async def _receive(self, limit: int, timeout_s: float) -> Deliveries:  # noqa: ARG002
        if self._visibility_s is None:
            names = ["VisibilityTimeout", "RedrivePolicy"]
            reply = await self._call("get_queue_attributes", AttributeNames=names)
            self._visibility_s = int(reply["Attributes"]["VisibilityTimeout"])
            self._check_redrive(reply["Attributes"].get("RedrivePolicy") or "{}")
        if self._receipts:
            # A long poll would delay the deletions, which release their message groups.
            timeout_s = 0
            if monotonic() < self._empty_at + _AFTER_EMPTY_S:  # each request is billed
                return []
        # One request, whatever the limit: larger batches would save few commits.
        reply = await self._call(
            "receive_message",
            AttributeNames=[_RECEIVES],
            MessageAttributeNames=["All"],
            MaxNumberOfMessages=_PER_REQUEST,
            WaitTimeSeconds=ceil(timeout_s),
        )
        self._empty_at = -inf if reply.get("Messages") else monotonic()
        if not self._receipts:  # or the older messages would never be renewed
            self._renew_at = monotonic() + self._visibility_s / 3
        self._at_risk &= {*self._receipts.values()}
        for one in (messages := reply.get("Messages", [])):
            if (
                int(one.get("Attributes", {}).get(_RECEIVES, 1))
                > self._max_receives / 2
            ):
                self._at_risk.add(one["ReceiptHandle"])
        return [(read(one), one["ReceiptHandle"]) for one in messages]

    def may_drop(self, message: Message) -> bool:
        return self._receipts[id(message)] in self._at_risk

    def _check_redrive(self, policy: str) -> None:
        # An instance that stops returns its messages, often to the next that stops.
        count = self._max_receives = float(
            json.loads(policy).get("maxReceiveCount", inf)
        )
        if count < _MIN_RECEIVES:
            raise UsageError(
                f"{self._name!r} has a maxReceiveCount of {count:.0f}, so restarts can"
                " dead-letter events that have only waited: raise it to 100, or remove"
                " the redrive policy. The inbox parks the events that fail"
            )

    async def _acknowledge(self, receipts: Sequence[Any]) -> None:
        self._empty_at = -inf
        for failure in await self._call_for_each("delete_message_batch", receipts):
            _log.warning("a message of %r will arrive again: %s", self._name, failure)

    async def _keep_alive(self, receipts: Sequence[Any]) -> None:
        if self._visibility_s and monotonic() >= self._renew_at:
            await self._acknowledge_finished()
            await self._set_visibility(receipts, self._visibility_s)
            self._renew_at = monotonic() + self._visibility_s / 3

    async def _close(self, receipts: Sequence[Any]) -> None:
        await self._set_visibility(receipts, 0)

    async def _set_visibility(self, receipts: Sequence[Any], seconds: int) -> None:
        # This fails for a message that has expired. That only causes a duplicate.
        operation = "change_message_visibility_batch"
        await self._call_for_each(operation, receipts, VisibilityTimeout=seconds)

    async def _call_for_each(
        self, operation: str, receipts: Sequence[Any], **further: int
    ) -> list[str]:
        """Make a batch request; return the error codes of the entries that failed."""
        entries = [
            {"Id": str(number), "ReceiptHandle": receipt, **further}
            for number, receipt in enumerate(receipts)
        ]
        failures: list[str] = []
        for some in batched(entries, _PER_REQUEST, strict=False):
            reply = await self._call(operation, Entries=some)
            failures += [failure["Code"] for failure in reply.get("Failed", [])]
        return failures

    async def _call(self, operation: str, **arguments: object) -> Any:
        method = getattr(self._sqs, operation)
        if self._is_async:
            return await asyncio.to_thread(method, QueueUrl=self._url, **arguments)
        return method(QueueUrl=self._url, **arguments)
