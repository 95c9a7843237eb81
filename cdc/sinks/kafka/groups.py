"""Reads consumer groups' committed offsets, with one request for each group."""

import asyncio
from collections.abc import Collection, Sequence
from itertools import batched
from typing import Any, Final

from aiokafka.errors import GroupAuthorizationFailedError, KafkaError, NoError, for_code
from aiokafka.structs import TopicPartition

from cdc.errors import SinkDenied, SinkUnavailable
from cdc.sinks.kafka.client.cluster import KafkaClient, by_topic
from cdc.sinks.kafka.client.errors import named
from cdc.sinks.kafka.client.requests import (
    CoordinationType,
    ListGroupsRequest,
    OffsetFetchRequest,
)

type Committed = dict[TopicPartition, int]

_LIMIT_S: Final = 10.0
_AT_ONCE: Final = 32
_FAILURES: Final = (KafkaError, OSError, NotImplementedError)


async def committed_offsets(
    client: KafkaClient, places: Collection[TopicPartition], groups: Sequence[str] = ()
) -> dict[str, Committed | SinkDenied | SinkUnavailable]:
    """Return each group's offsets in these partitions, or why they cannot be read.

    Without ``groups``, that covers those that the brokers list. They leave out the
    groups that this user may not describe.
    """
    coordinators = dict.fromkeys(groups) if groups else await _listed(client)
    wanted = by_topic(places)
    found: dict[str, Committed | SinkDenied | SinkUnavailable] = {}
    for some in batched(coordinators, _AT_ONCE, strict=False):
        answers = await asyncio.gather(
            *(_offsets(client, group, coordinators[group], wanted) for group in some)
        )
        found |= dict(zip(some, answers, strict=True))
    return found


async def _listed(client: KafkaClient) -> dict[str, int]:
    """Return the id of each group's coordinator."""
    found: dict[str, int] = {}
    for broker in client.connections.cluster.brokers():
        try:
            listed = await _ask(client, broker.nodeId, ListGroupsRequest())
        except _FAILURES as exc:
            raise failure(exc, f"consumer groups of broker {broker.nodeId}") from exc
        found |= {group: broker.nodeId for group, *_ in listed.groups}
    return found


async def _offsets(
    client: KafkaClient, group: str, node_id: int | None, wanted: list[Any]
) -> Committed | SinkDenied | SinkUnavailable:
    found: Committed = {}
    try:
        if node_id is None:
            lookup = client.connections.coordinator_lookup
            node_id = await lookup(CoordinationType.GROUP, group)
        answer = await _ask(client, node_id, OffsetFetchRequest(group, wanted))
        for topic, partitions in answer.topics:
            for partition, offset, _metadata, code in partitions:
                _raise_for(code)
                if offset >= 0:
                    found[TopicPartition(topic, partition)] = offset
    except GroupAuthorizationFailedError:
        return SinkDenied(
            "this user may not describe the group",
            hint="grant this user Describe on the group",
        )
    except _FAILURES as exc:
        return failure(exc, "the group's offsets")
    return found


async def _ask(client: KafkaClient, node_id: int, request: Any) -> Any:
    async with asyncio.timeout(_LIMIT_S):
        response = await client.connections.send(node_id, request)
    _raise_for(getattr(response, "error_code", 0))
    return response


def _raise_for(code: int) -> None:
    if (error := for_code(code)) is not NoError:
        raise error


def failure(exc: Exception, what: str) -> SinkDenied | SinkUnavailable:
    """Return our error for a request that has failed."""
    error = named(exc, what)
    return error if isinstance(error, SinkDenied) else SinkUnavailable(str(error))
