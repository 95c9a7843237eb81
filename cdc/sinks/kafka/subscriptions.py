"""Finds which of the relay's topics each consumer group reads, and how far it has."""

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from aiokafka.structs import TopicPartition

from cdc.errors import CdcError, SinkDenied
from cdc.sinks.backlogs import Backlog
from cdc.sinks.kafka.groups import SHARE, Committed, Coordinators
lazy from cdc.sinks.kafka.client.cluster import KafkaClient

_DENIED: Final = "this user may not describe the group"
_SHARE: Final = "it is a share group, which commits no offsets"
_HIDDEN: Final = "its members read a hidden topic, so only its commits count"


class Subscription(NamedTuple):
    """A topic that a group reads, and the group's offsets in all of the topics."""

    group: str
    topic: str
    offsets: Committed


async def read_subscriptions(
    client: KafkaClient,
    places: Collection[TopicPartition],
    groups: Sequence[str],
    expected: Collection[str],
) -> tuple[list[Subscription], list[Backlog]]:
    """Return what these groups read, or all, and the groups that cannot be judged.

    A group reads a topic in which it has committed, or that is assigned to a member. If
    there is any, it also reads those that are ``expected``.
    """
    coordinators, topics = Coordinators(client), {place.topic for place in places}
    listed = {} if groups else await coordinators.listed()
    committed = await coordinators.committed(groups or listed, places)
    assigned = await coordinators.assigned(
        group for group, offsets in committed.items() if isinstance(offsets, dict)
    )
    found, others, absent = [], [], []
    for group, offsets in committed.items():
        if isinstance(offsets, CdcError):
            others.append(_failed(group, offsets, is_named=bool(groups)))
            continue
        own = {place.topic for place in offsets}
        match assigned[group]:
            case set() as live:
                own |= live & topics
            case CdcError() as error:
                others.append(_failed(group, error, is_named=bool(groups)))
            case None:
                others.append(Backlog(group, "", reason=_HIDDEN, is_checked=False))
        if own:
            own |= topics.intersection(expected)
            found += [Subscription(group, topic, offsets) for topic in own]
        else:
            absent.append(group)
    if groups and absent:
        listed = await _listed_if_possible(coordinators)
    return found, others + [
        Backlog(group, "", reason=_SHARE, is_checked=bool(groups))
        for group in absent
        if listed.get(group) == SHARE
    ]


async def _listed_if_possible(coordinators: Coordinators) -> dict[str, str]:
    """Return the list only to explain a failure, so that it cannot hide the rest."""
    try:
        return await coordinators.listed()
    except CdcError:
        return {}


def _failed(group: str, error: CdcError, *, is_named: bool) -> Backlog:
    if isinstance(error, SinkDenied) and not is_named:
        return Backlog(group, "", reason=_DENIED, is_checked=False)
    return Backlog(group, "", reason=reason_of(error))


def reason_of(error: CdcError) -> str:
    """Return why an error leaves a backlog unknown, with the remedy for an ACL."""
    return f"{error}: {error.hint}" if isinstance(error, SinkDenied) else str(error)
