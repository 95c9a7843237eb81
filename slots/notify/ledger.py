"""Compares the current alarms with what one destination has heard. Does no I/O.

There is no queue. After an outage the destination gets what is true by then, and memory
grows with the number of alarms, not with the length of the outage.

An alarm can outlive the process that raised it. Its successor on the same host
*inherits* it from a file. One on another host cannot know of it, and so *sweeps* a
pager: it resolves each alarm that it finds absent, which does nothing if none is open.
"""

from __future__ import annotations

import re
from collections import Counter
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from slots.alarm_tracker import AlarmState
from slots.notify.notice import Message, Notice
from slots.state import Kind, Level

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping
    from datetime import datetime

    from slots.notify.notice import Key

REMINDER: Final = timedelta(hours=4)
PAGER_REMINDER: Final = timedelta(minutes=15)
"""A repeat joins the open incident, or reopens one that another process resolved."""

UNSENT_CLEARS_LIMIT: Final = 1000

_NEVER_CRITICAL: Final = frozenset(
    {
        Kind.FAILOVER,
        Kind.REPLACED,
        Kind.PARKED,
        Kind.RETENTION_STALLED,
        Kind.SYNCHRONOUS_STANDBY,
        Kind.NO_WAL_LIMIT,
    }
)
_FIGURES: Final = re.compile(r"\d+")


class Ledger:
    """Decides which messages one destination needs.

    Args:
        is_pager: the destination gets only critical alarms, and deduplicates them.
        sweep_after_s: how long an alarm must be absent before a pager is swept of it.
        skips_repeats: do not raise what another process on this host has just raised.

    """

    def __init__(
        self, *, is_pager: bool, sweep_after_s: float, skips_repeats: bool
    ) -> None:
        self._is_pager = is_pager
        self._sweep_after = timedelta(seconds=sweep_after_s)
        self._skips_repeats = skips_repeats and not is_pager
        self._wanted: dict[Key, Notice] = {}
        self._heard: dict[Key, Message] = {}
        self._uncertain: dict[Key, Message] = {}
        self._absent_since: dict[Key, datetime] = {}
        self._cleared_at: dict[Key, datetime] = {}
        self._failures: Counter[Key] = Counter()

    def show(
        self, notices: Iterable[Notice], judged: Collection[Key], now: datetime
    ) -> int:
        """Replace the current alarms; return how many unsent clears were dropped.

        ``judged`` names the alarms that would be among ``notices`` if they were true.
        Only those are cleared on behalf of another process.
        """
        self._wanted = {
            notice.key: notice
            for notice in notices
            if notice.level is Level.CRITICAL or not self._is_pager
        }
        self._absent_since = {
            key: self._absent_since.get(key, now)
            for key in judged
            if key not in self._wanted
        }
        self._cleared_at = {
            key: at for key, at in self._cleared_at.items() if key in self._absent_since
        }
        dropped = list(self._ended())[:-UNSENT_CLEARS_LIMIT]
        self._forget(dropped)
        return len(dropped)

    def hand_over(self, *, keeping: Key) -> None:
        """Forget the other alarms without clearing them: another process has them."""
        self._forget({*self._wanted} - {keeping})

    def due(self, inherited: Mapping[Key, Message], now: datetime) -> list[Message]:
        """Return the messages to send, the most urgent first.

        Raised alarms come first. Losing a slot clears its lag alarm, which would look
        like good news otherwise. A message that keeps failing lets the others pass.
        """
        raised = sorted(self._raised(inherited, now), key=lambda one: -one.notice.level)
        ended = self._ended()
        ended |= {
            notice.key: notice
            for notice in self._left_open(inherited, now)
            if notice.key not in ended
        }
        cleared = (
            Message(AlarmState.CLEARED, notice, notice.level, now)
            for notice in ended.values()
        )
        messages = [*raised, *cleared]
        self._failures = Counter(
            {one.notice.key: self._failures[one.notice.key] for one in messages}
        )
        return sorted(
            messages, key=lambda one: (is_sweep(one), self._failures[one.notice.key])
        )

    def accepted(self, message: Message) -> None:
        key = message.notice.key
        self._forget([key])
        if message.clears:
            self._cleared_at[key] = message.at
        else:
            self._heard[key] = message

    def failed(self, message: Message, *, is_uncertain: bool) -> None:
        self._failures[message.notice.key] += 1
        if (is_uncertain or self._is_pager) and not is_sweep(message):
            self._uncertain[message.notice.key] = message

    def _forget(self, keys: Iterable[Key]) -> None:
        for key in keys:
            self._heard.pop(key, None)
            self._uncertain.pop(key, None)

    def _ended(self) -> dict[Key, Notice]:
        return {
            key: message.notice
            for key, message in (self._heard | self._uncertain).items()
            if key not in self._wanted
        }

    def _raised(
        self, inherited: Mapping[Key, Message], now: datetime
    ) -> Iterator[Message]:
        reminder = PAGER_REMINDER if self._is_pager else REMINDER
        for key, notice in self._wanted.items():
            other = inherited.get(key) if self._skips_repeats else None
            if other and now - other.at < reminder and _is_same(other.notice, notice):
                self._heard[key] = other
            heard = self._heard.get(key)
            if (
                heard is None
                or heard.notice.level is not notice.level
                or key in self._uncertain
                or (notice.level is Level.CRITICAL and now - heard.at >= reminder)
            ):
                was = heard.notice.level if heard else Level.OK
                yield Message(AlarmState.RAISED, notice, was, now)

    def _left_open(
        self, inherited: Mapping[Key, Message], now: datetime
    ) -> Iterator[Notice]:
        """Yield the absent alarms that another process has raised, or may have."""
        for key, since in self._absent_since.items():
            cleared_at = self._cleared_at.get(key)
            if cleared_at and now - cleared_at < REMINDER:
                continue
            if other := inherited.get(key):
                # A later alarm is about a process that fails beside this one.
                is_abandoned = now - other.at > REMINDER + PAGER_REMINDER
                if other.notice.since <= since or other.at <= since or is_abandoned:
                    yield other.notice
            elif (
                self._is_pager
                and now - since >= self._sweep_after
                and key.kind not in _NEVER_CRITICAL
            ):
                yield Notice(
                    kind=key.kind, slot_name=key.slot_name, level=Level.OK, since=since
                )


def is_sweep(message: Message) -> bool:
    """Return whether a message clears an alarm that is not known to be open."""
    return message.notice.level is Level.OK


def _is_same(one: Notice, other: Notice) -> bool:
    details = {_FIGURES.sub("", notice.detail) for notice in (one, other)}
    return one.level is other.level and len(details) == 1
