"""Asks the coordinators about consumer groups, and follows them when they move."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from itertools import batched
from typing import Any, Final

from aiokafka.errors import (
    GroupAuthorizationFailedError,
    GroupIdNotFound,
    IncompatibleBrokerVersion,
    KafkaError,
    NoError,
    TopicAuthorizationFailedError,
    UnsupportedVersionError,
    for_code,
)
from aiokafka.structs import TopicPartition

from cdc.errors import SinkDenied, SinkUnavailable
from cdc.sinks.kafka.client.cluster import KafkaClient, by_topic
from cdc.sinks.kafka.client.errors import named
from cdc.sinks.kafka.client.protocol import ConsumerGroupRequest, topics_assigned
from cdc.sinks.kafka.client.requests import (
    CoordinationType,
    DescribeGroupsRequest,
    ListGroupsRequest,
    OffsetFetchRequest,
)

type Committed = dict[TopicPartition, int]
type Failure = SinkDenied | SinkUnavailable

SHARE: Final = "share"
"""The protocol type of a share group, which commits no offsets."""

_LIMIT_S: Final = 10.0
_PAUSE_S: Final = 0.25
_AT_ONCE: Final = 32
_FAILURES: Final = (KafkaError, OSError, NotImplementedError)
_UNSUPPORTED: Final = (
    IncompatibleBrokerVersion,
    UnsupportedVersionError,
    NotImplementedError,
)


class Coordinators:
    """Reads what a cluster knows of its groups.

    All requests share one period of retries, which begins at the first failure. A
    coordinator that stays away thus costs ``request_timeout_s`` once, not per group.
    """

    def __init__(self, client: KafkaClient) -> None:
        self._connections = client.connections
        self._patience_s = client.settings.request_timeout_s
        self._give_up_at = math.inf
        self._nodes: dict[str, int] = {}

    async def listed(self) -> dict[str, str]:
        """Return each group's protocol type.

        A user sees the groups that it may describe, and all if it may describe the
        cluster.
        """

        async def attempt() -> dict[str, str]:
            found = {}
            for broker in list(self._connections.cluster.brokers()):
                answer = await self._send(broker.nodeId, ListGroupsRequest())
                _raise_for(answer.error_code)
                for group, protocol_type in answer.groups:
                    found[group], self._nodes[group] = protocol_type, broker.nodeId
            return found

        try:
            return await self._with_retries(attempt)
        except _FAILURES as exc:
            raise failure(exc, "listing consumer groups") from exc

    async def committed(
        self, groups: Iterable[str], places: Collection[TopicPartition]
    ) -> dict[str, Committed | Failure]:
        """Return each group's offsets in these partitions, or why they are unknown."""
        wanted = by_topic(places)

        async def ask(group: str, node_id: int) -> Committed:
            answer = await self._send(node_id, OffsetFetchRequest(group, wanted))
            _raise_for(getattr(answer, "error_code", 0))
            found = {}
            for topic, partitions in answer.topics:
                for partition, offset, _metadata, code in partitions:
                    _raise_for(code)
                    if offset >= 0:
                        found[TopicPartition(topic, partition)] = offset
            return found

        return await self._ask_each(groups, ask, "the group's offsets")

    async def assigned(
        self, groups: Iterable[str]
    ) -> dict[str, set[str] | Failure | None]:
        """Return the topics that are assigned to each group's members.

        The result is None if Kafka hides them, because this user may not describe one
        of them. During a rebalance, the classic protocol shows none.
        """
        return await self._ask_each(groups, self._assigned, "the group's members")

    async def _assigned(self, group: str, node_id: int) -> set[str] | None:
        # One group at a time: aiokafka misreads any further one in version 3.
        answer = await self._send(node_id, DescribeGroupsRequest([group]))
        ((code, _, state, protocol_type, _, members, *_),) = answer.groups
        _raise_for(code)
        if state != "Dead":
            consumers = members if protocol_type == "consumer" else []
            return {topic for *_, one in consumers for topic in topics_assigned(one)}
        # That is also the answer for a group with group.protocol=consumer.
        try:
            answer = await self._send(node_id, ConsumerGroupRequest(group))
            _raise_for(answer.error_code())
        except (GroupIdNotFound, *_UNSUPPORTED):
            return set()
        except TopicAuthorizationFailedError:
            return None
        return set(answer.assigned_topics())

    async def _ask_each[T](
        self, groups: Iterable[str], ask: Callable[[str, int], Awaitable[T]], what: str
    ) -> dict[str, T | Failure]:
        async def attempt(group: str) -> T:
            # A node is remembered only for as long as it answers.
            if (node_id := self._nodes.pop(group, None)) is None:
                lookup = self._connections.coordinator_lookup
                node_id = await lookup(CoordinationType.GROUP, group)
            answer = await ask(group, node_id)
            self._nodes[group] = node_id
            return answer

        async def outcome(group: str) -> T | Failure:
            try:
                return await self._with_retries(lambda: attempt(group))
            except GroupAuthorizationFailedError:
                return SinkDenied(
                    "this user may not describe the group",
                    hint="grant this user Describe on the group",
                )
            except _FAILURES as exc:
                return failure(exc, what)

        found: dict[str, T | Failure] = {}
        for some in batched(dict.fromkeys(groups), _AT_ONCE, strict=False):
            outcomes = await asyncio.gather(*map(outcome, some))
            found |= zip(some, outcomes, strict=True)
        return found

    async def _with_retries[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await attempt()
            except (KafkaError, OSError) as exc:
                if not (isinstance(exc, OSError) or exc.retriable):
                    raise
                now = time.monotonic()
                self._give_up_at = min(self._give_up_at, now + self._patience_s)
                if now >= self._give_up_at:
                    raise
            await asyncio.sleep(_PAUSE_S)
            await self._connections.force_metadata_update()

    async def _send(self, node_id: int, request: Any) -> Any:
        async with asyncio.timeout(_LIMIT_S):
            return await self._connections.send(node_id, request)


async def committed_offsets(
    client: KafkaClient, places: Collection[TopicPartition]
) -> dict[str, Committed | Failure]:
    """Return each listed group's offsets in these partitions, or why it has none."""
    coordinators = Coordinators(client)
    return await coordinators.committed(await coordinators.listed(), places)


def _raise_for(code: int) -> None:
    if (error := for_code(code)) is not NoError:
        raise error


def failure(exc: Exception, what: str) -> Failure:
    """Return our error for a request that has failed."""
    error = named(exc, what)
    return error if isinstance(error, SinkDenied) else SinkUnavailable(str(error))
