"""Connects the loop of ``run()`` to the leases, with either kind of database."""

import asyncio
import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from walferry.errors import UsageError
from walferry.inbox.brokers.pubsub.leases import Checks, Leases, PubSubError
from walferry.inbox.brokers.queues.receiver import Deliveries, QueueReceiver
from walferry.inbox.message import Message, read

_PATH: Final = re.compile(r"projects/[^/\s]+/subscriptions/([^/\s]+)")


class PubSubReceiver(QueueReceiver):
    """Its receipts are leases, whose thread renews and acknowledges them."""

    def __init__(
        self, client: Any, path: str, *, allow_unordered: bool, is_async: bool
    ) -> None:
        kind = getattr(getattr(client, "transport", None), "kind", None)
        if kind != "grpc" or not hasattr(client, "pull"):
            raise UsageError(
                "PubSubSubscription needs a google.cloud.pubsub_v1.SubscriberClient()"
                " with its default transport, also for an asynchronous database"
            )
        if not (found := _PATH.fullmatch(str(path))):
            raise UsageError(
                f"PubSubSubscription needs the subscription's path, not {path!r}: pass"
                " client.subscription_path(project, name)"
            )
        super().__init__(found[1], (PubSubError,), is_async=is_async)
        self._client, self._path, self._allow_unordered = client, path, allow_unordered
        self._leases: Leases | None = None
        self._checks = Checks()

    async def _receive(self, limit: int, timeout_s: float) -> Deliveries:
        leases = self._leases = self._leases or Leases(
            self._client,
            self._path,
            self._checks,
            allow_unordered=self._allow_unordered,
        )
        if not (ready := leases.take(limit)) and (timeout_s or not leases.has_answer):
            # Only the wait is in a thread, so a cancellation loses no message.
            await self._call(leases.wait, timeout_s)
            ready = leases.take(limit)
        if not ready:
            leases.require_no_failure()
        return [(read(message), lease) for message, lease in ready]

    def note_start(self, message: Message) -> None:
        if self._leases and (lease := self._receipts.get(id(message))):
            self._leases.start(lease)

    def _note_finished(self, message: Message) -> None:
        lease = self._receipts.pop(id(message))
        if self._leases:
            self._leases.finish(lease)

    async def _acknowledge(self, receipts: Sequence[Any]) -> None:
        """Leave this to the thread, which learns of each finished message at once."""

    async def _close(self, receipts: Sequence[Any]) -> None:  # noqa: ARG002
        leases, self._leases = self._leases, None
        if leases:
            await self._call(leases.close)

    async def _call(self, blocking: Callable[..., None], *arguments: float) -> None:
        if self._is_async:
            await asyncio.to_thread(blocking, *arguments)
        else:
            blocking(*arguments)
