"""Keeps a loop from going on in a database that has lost some of its commits.

The loop remembers the latest ids that it has applied or stored, and *looks* for them
every two seconds. Those that the same server lacks were pruned or forgotten. Those that
another server lacks are lost. Duplicates are not remembered, as ``fill()`` may have
recorded them. On Kafka, the bookmarks then tell whether any of that was acknowledged.
A restore while the loop was stopped shows only in bookmarks: see ``brokers/keeper.py``.
So does one that leaves the tables missing for a moment, because that ends the loop.
"""

# ruff: noqa: S608 - statements are composed from constants

import logging
import time
from collections.abc import Iterable
from functools import partial
from math import inf
from typing import Final, NamedTuple

from walferry.connections import Query, Steps
from walferry.inbox.brokers import takeover
from walferry.inbox.brokers.keeper import Keeper, is_denial
from walferry.inbox.loop.read_only import ReadOnlyLimit
from walferry.inbox.operating import recorded_losses
from walferry.inbox.operating.loss import Loss, worst
from walferry.inbox.processing.handlers import handled_types
from walferry.inbox.server import Server, milliseconds
from walferry.transactions import committed
lazy from walferry.inbox.loop.workers import Report, Work
lazy from walferry.inbox.processing.single import Processor, Result

_LOOK_EVERY_S: Final = 2.0
_REMEMBERED: Final = 32
# Unless bookmarks judge, only the instance whose commits are lost can tell. On a new
# server, the others leave it the time of this many looks to say so. So does one that
# has started during the outage.
_LOOKS_TO_SETTLE: Final = 2
_ANY_TIME_MS: Final = 2**62

# An id with a later time was recorded anew, as by a fill after the loss.
_LOOK: Final = f"""
SELECT {{stamp}}, {recorded_losses.RECORDED}, ARRAY(
    SELECT id FROM unnest(CAST($2 AS text[]), CAST($3 AS int8[])) AS given (id, time_ms)
    WHERE (
        SELECT {milliseconds("taken_at")} <= time_ms FROM {{taken}}
        WHERE consumer = $1 AND event_id = id
    ) IS NOT TRUE AND (
        SELECT true FROM {{failed}} WHERE consumer = $1 AND event_id BETWEEN id AND id
        ORDER BY event_id
    ) IS NULL
)
"""
# A standby refuses this. It may merely be behind, and must not count as the new server.
_REQUIRE_PRIMARY: Final = "SELECT pg_catalog.pg_current_xact_id() IS NULL"
_log: Final = logging.getLogger("walferry.inbox")


class _Commit(NamedTuple):
    """The last server known to have an id, and the latest time that it can have."""

    server: str | None
    time_ms: int


class Look(NamedTuple):
    """What a server has answered; ``lost`` is the part of ``missing`` that counts."""

    server: str
    loss: Loss | None = None
    missing: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()


class Continuity:
    """Hands out the chores that check a loop's database, and takes in their results.

    Attributes:
        server: the one on which the loop may commit.
        loss: what the consumer waits for, as far as this loop knows.

    """

    def __init__(self, processor: Processor, bookkeeper: Keeper | None) -> None:
        self._processor, self._store = processor, processor.store
        self._keeper = bookkeeper
        self._read_only = ReadOnlyLimit(processor.database)
        self.server = processor.store.server or Server()
        self.loss: Loss | None = None
        self._commits: dict[str, _Commit] = {}
        self._unsettled_looks = 0
        self._started_at = time.monotonic()
        self._look_at = self._no_bookmarks_until = -inf
        self._look_error: str | None = None
        self._bookmark_error: str | None = None

    def allows_handlers(self) -> bool:
        must_settle = self._unsettled_looks and not self._keeper_judges()
        if self.server.is_in_doubt or self.loss or must_settle:
            return False
        return not self._keeper or self._keeper.allows_handlers()

    @property
    def error(self) -> str | None:
        """The loss, or else the transient error of a chore."""
        if loss := self.loss:
            return self._explain(loss)
        of_broker = self._keeper.error if self._keeper else None
        return self._look_error or self._bookmark_error or of_broker

    @property
    def outage(self) -> str | None:
        """The same, if it keeps handlers from starting."""
        return None if self.allows_handlers() else self.error

    def note(self, server: str | None, results: Iterable[tuple[str, Result]]) -> None:
        """Remember what a try has committed, which began with ``server`` checked."""
        commits = self._commits
        applied = _Commit(server, self.server.time_ms)
        for event_id, result in results:
            if result == "applied":
                commits[event_id] = applied
            elif result != "duplicate":  # any instance may apply it later
                commits[event_id] = _Commit(server, _ANY_TIME_MS)
        if len(commits) > 2 * _REMEMBERED:
            self._commits = dict([*commits.items()][-_REMEMBERED:])
        if server != self.server.name:
            self.server.is_in_doubt = True

    async def follow(self) -> None:
        """Make the requests to the broker that come before or after a chore."""
        if self._keeper and not self.server.is_in_doubt:
            await self._keeper.follow()

    def next_chore(self) -> float:
        """Return when :meth:`chore` is due."""
        if self.server.is_in_doubt:
            return self._look_at if self._look_error else -inf
        if self._keeper and self._keeper.has_chore():
            return min(self._look_at, self._no_bookmarks_until)
        return self._look_at

    def chore(self) -> Work:
        is_look = self.server.is_in_doubt or time.monotonic() >= self._look_at
        if self._keeper and not is_look:
            return self._bookmark(self._keeper, self._keeper.chore(self._store))
        return self._look(self._commits.copy())

    async def last_chore(self) -> Work | None:
        """Return what must precede the last acknowledgement, if anything."""
        if self._keeper and (steps := await self._keeper.last_chore(self._store)):
            return self._bookmark(self._keeper, steps)
        return None

    async def _bookmark(self, keeper: Keeper, steps: Steps[Report]) -> Report:
        try:
            note = await committed(self._processor.database, steps)
        except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
            if is_denial(error) and not keeper.is_denied:
                return keeper.note_denial
            await self._processor.tolerate(error)
            return partial(self._note_bookmark_error, keeper, error)

        def report() -> None:
            self._read_only.note_success()
            self._bookmark_error = None
            note()
            self._note_loss(worst({self.loss, keeper.take_loss()}))

        return report

    def _note_bookmark_error(self, keeper: Keeper, error: Exception) -> None:
        self._read_only.note_error(error)
        self._bookmark_error = repr(error)
        self._no_bookmarks_until = time.monotonic() + _LOOK_EVERY_S
        keeper.note_failure(self._no_bookmarks_until)

    async def _look(self, commits: dict[str, _Commit]) -> Report:
        try:
            found = await self.ask(commits)
        except Exception as error:  # noqa: BLE001 - raised again, unless it is transient
            await self._processor.tolerate(error)
            return partial(self._end_look, repr(error))
        return partial(self._note_look, commits, found)

    async def ask(self, commits: dict[str, _Commit]) -> Look:
        """Look for these ids, and record a loss unless the bookmarks will decide."""
        return await committed(self._processor.database, self._steps(commits))

    def _steps(self, commits: dict[str, _Commit]) -> Steps[Look]:
        store, times = self._store, [one.time_ms for one in commits.values()]
        if self.server.name is None:  # at the start
            yield from takeover.check_queue(store)
        query = Query(store.sql(_LOOK), (store.consumer, [*commits], times))
        [(server, _, losses, missing)] = yield query
        lost = frozenset(one for one in missing if commits[one].server != server)
        recorded = recorded_losses.LOST_COMMITS.intersection(losses)
        if (lost or recorded) and (yield from recorded_losses.is_accepted(store)):
            lost, losses = frozenset(), set(losses) - recorded
            if recorded:
                yield from recorded_losses.delete_accepted(store)
        if lost and self._keeper_judges():
            yield Query(_REQUIRE_PRIMARY)
        elif lost:
            yield from recorded_losses.record(store, Loss.NO_BOOKMARK)
            losses = [Loss.NO_BOOKMARK]
        return Look(server, worst(losses), frozenset(missing), lost)

    def _note_look(self, asked: dict[str, _Commit], found: Look) -> None:
        server = self.server
        if found.lost:
            text = "the database of consumer %r has lost its commits of %s"
            _log.warning(text, self._store.consumer, sorted(found.lost))
        if time.monotonic() >= self._look_at:  # an early look leaves the others no time
            self._unsettled_looks = max(self._unsettled_looks - 1, 0)
        is_new = server.name not in {None, found.server}
        if self._keeper and (is_new or found.lost):
            self._keeper.start_over(has_lost_ids=bool(found.lost))
            self._no_bookmarks_until = -inf
        # A pool can wait out a failover without an error, so only the delay shows it.
        is_late = time.monotonic() >= self._started_at + _LOOK_EVERY_S
        if is_new or (server.name is None and is_late):
            self._unsettled_looks = _LOOKS_TO_SETTLE
        self._commits = {
            event_id: one._replace(server=found.server) if event_id in asked else one
            for event_id, one in self._commits.items()
            if event_id not in found.missing
        }
        server.name = found.server
        # A slow transaction may have committed on the old server in the meantime.
        others = (one.server != found.server for one in self._commits.values())
        server.is_in_doubt = any(others)
        if time.monotonic() > self._no_bookmarks_until + _LOOK_EVERY_S:
            self._bookmark_error = None  # no chore has been due since
        self._note_loss(found.loss)
        self._end_look(None)

    def _end_look(self, error: str | None) -> None:
        self._look_error, self._look_at = error, time.monotonic() + _LOOK_EVERY_S

    def _explain(self, loss: Loss) -> str:
        types = handled_types(self._processor.handler)
        return loss.explain(self._store.consumer, types)

    def _note_loss(self, loss: Loss | None) -> None:
        name = self._store.consumer
        if loss and loss != self.loss:
            _log.error("consumer %r waits: %s", name, self._explain(loss))
        elif self.loss and not loss:
            _log.warning("consumer %r goes on after the loss", name)
            if self._keeper:
                self._keeper.note_decision()
        self.loss = loss

    def _keeper_judges(self) -> bool:
        return bool(self._keeper and self._keeper.judges_lost_ids)
