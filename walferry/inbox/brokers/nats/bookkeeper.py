"""Ties the cursor of a durable consumer to a bookmark in its database.

At most once a second, the bookmark counts up if messages have been applied or stored.
Only then may the cursor pass them, and it is stored together with that count. A
takeover thus either reads a lost event again, or finds a label that is too high.

The label also names a random *origin*, under which the row is stored. A database
without that row is another one, such as a copy of production's, and has lost nothing.
No event id is compared, because ids are pruned and forgotten on ordinary days.
"""

import logging
import re
from collections.abc import Awaitable, Callable
from math import inf
from secrets import token_hex
from time import monotonic
from typing import Final

from walferry.inbox.brokers.kafka import bookmark_rows
from walferry.inbox.brokers.kafka.bookmarks import Bookmark
from walferry.inbox.brokers.keeper import NO_BOOKMARKS, Keeper, Report
from walferry.inbox.brokers.nats.series import Bookmarked, Series
from walferry.inbox.operating import recorded_losses
from walferry.inbox.operating.loss import Loss
lazy from walferry.connections import Steps
lazy from walferry.inbox.message import Message
lazy from walferry.inbox.tables import Store

_COUNT_EVERY_S: Final = 1.0
_LABEL: Final = re.compile(r"(\w+) (\d{1,18})", re.ASCII)
_log: Final = logging.getLogger("walferry.inbox")


class Bookkeeper(Keeper):
    """Compares the label of each series before a handler runs, and then advances it.

    Args:
        acknowledge: tells the series of the messages that the loop has finished.

    Attributes:
        series: that of the messages which the loop has; None while it stands by.

    """

    def __init__(self, acknowledge: Callable[[], Awaitable[None]]) -> None:
        self._acknowledge = acknowledge
        self.series: Series | None = None
        self._compared: Series | None = None
        self._count_at = -inf
        self._has_warned = False
        self._tries = self._counted_tries = 0

    def note_try(self, message: Message) -> None:  # noqa: ARG002 - one count covers all
        self._tries += 1

    def allows_handlers(self) -> bool:
        return self.series in {None, self._compared}

    def start_over(self, *, has_lost_ids: bool) -> None:  # noqa: ARG002 - the loop judges them
        self._compared = None

    def has_chore(self) -> bool:
        is_due = self.is_behind() and monotonic() >= self._count_at
        return is_due or not self.allows_handlers()

    def chore(self, store: Store) -> Steps[Report]:
        if (series := self.series) is None:
            return lambda: None
        # First, so that the count commits after all that it stands for.
        progress, tries = series.progress, self._tries
        label, loss = series.bookmarked.label, None
        yield from bookmark_rows.begin(store)
        if not self.is_denied and (yield from bookmark_rows.are_possible(store)):
            step = tries != self._counted_tries
            label, loss = yield from _advance(store, label, step)
        elif not self._has_warned:
            self._has_warned = True
            _log.warning(NO_BOOKMARKS, store.consumer, store.tables.offsets)
        # The predecessor may have moved the bookmark past a loss that it has recorded.
        if series is not self._compared and not loss:
            loss = yield from recorded_losses.read(store)

        def report() -> None:
            series.bookmarked = Bookmarked(label, progress)
            self._compared, self._loss, self._counted_tries = series, loss, tries
            self._count_at = monotonic() + _COUNT_EVERY_S

        return report

    async def last_chore(self, store: Store) -> Steps[Report] | None:
        await self._acknowledge()
        return self.chore(store) if self.is_behind() else None

    def is_behind(self) -> bool:
        """Return whether finished messages wait for their bookmark."""
        return self.series is not None and not self.series.is_bookmarked


def _advance(store: Store, label: str, step: int) -> Steps[tuple[str, Loss | None]]:
    """Compare a label with its bookmark, and count up; return the next label."""
    row, number, loss = None, 0, None
    if found := _LABEL.match(label):
        key = _key(store, found[1])
        if row := (yield from bookmark_rows.read(store, [key])).get(key):
            number = int(found[2])
        else:
            _log.warning("%r was read into another database: going on", store.queue)
    is_behind = row and row.number < number
    if is_behind and not (yield from recorded_losses.is_accepted(store)):
        yield from recorded_losses.record(store, loss := Loss.NO_BOOKMARK)
    old = row or Bookmark(token_hex(8), 0, 0, 0)
    # It takes the label's number, so that each loss is reported once.
    new = old._replace(number=max(old.number, number) + step)
    if new != row:
        yield from bookmark_rows.replace(store, {_key(store, new.origin): new})
    return f"{new.origin} {new.number}", loss


def _key(store: Store, origin: str) -> bookmark_rows.Key:
    return bookmark_rows.Key(store.consumer, store.group, f"nats {origin}", 0)
