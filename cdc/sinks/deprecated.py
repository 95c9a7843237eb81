"""Deprecated protocols that custom sinks may still import from :mod:`cdc.sinks`.

The relay does not use them. Their members belong to :class:`cdc.sinks.Sink` and
:class:`cdc.sinks.PublishedIdReader`, which have a default for each.
"""

# ruff: noqa: D101

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, runtime_checkable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping

    from cdc.check_result import CheckResult
    from cdc.outbox import Event
    from cdc.sinks.interface import TopicCount
    from cdc.sinks.store_interfaces import ParkingPlace


@runtime_checkable
class AsksBeforeSending(Protocol):
    before_send: Callable[[], None] | None


@runtime_checkable
class AppendsOnce(Protocol):
    is_leader: bool

    @property
    def appends_once(self) -> bool: ...


@runtime_checkable
class FollowsHistory(Protocol):
    history: str


@runtime_checkable
class LosesConnection(Protocol):
    async def until_lost(self) -> None: ...


@runtime_checkable
class KnowsRepeats(Protocol):
    def has(self, event: Event) -> bool: ...


@runtime_checkable
class CountsByTopic(Protocol):
    taken: Mapping[str, TopicCount]


@runtime_checkable
class Parks(Protocol):
    parking: ParkingPlace | None


@runtime_checkable
class Makes(Protocol):
    async def make(self) -> list[str]: ...


@runtime_checkable
class HasQueues(Protocol):
    async def make_queue(self, name: str) -> list[str]: ...

    async def check_queue(self, name: str) -> CheckResult: ...


@runtime_checkable
class TellsPositions(Protocol):
    def event_positions(
        self, topic: str, *, since_ms: int
    ) -> AsyncIterator[list[tuple[str, str]]]: ...
