"""Ties a loop's commits of offsets to the bookmarks in its database.

A partition is *verified* once its label has been compared with its bookmark, after each
assignment and on each new server. Only then are its records applied, and its offsets
bookmarked and committed.

Only the loop may use the Kafka client, and only a worker the database. So the requests
to Kafka are in :meth:`Bookkeeper.follow`, and the queries are chores.
"""

import logging
from collections.abc import Iterable
from functools import partial
from math import inf
from time import monotonic
from typing import Final, Protocol

from walferry.inbox.brokers.kafka import bookmark_rows
from walferry.inbox.brokers.kafka.bookmark_rows import Key
from walferry.inbox.brokers.kafka.bookmarks import REWIND, Bookmark, GroupOffset
from walferry.inbox.brokers.kafka.comparing import Comparison, Survey, compare
from walferry.inbox.brokers.keeper import NO_BOOKMARKS, Keeper, Report
from walferry.inbox.operating.loss import Loss
lazy from walferry.connections import Steps
lazy from walferry.inbox.brokers.kafka.jumps import Partition
lazy from walferry.inbox.message import Message
lazy from walferry.inbox.tables import Store

type Commits = dict[Partition, tuple[int, str]]
"""Offsets with their metadata."""

_RETRY_S: Final = 1.0
_FIRST_LABELS_S: Final = 5.0
_log: Final = logging.getLogger("walferry.inbox")


class Member(Protocol):
    """What a bookkeeper needs of its ``Client``, which describes each method."""

    group: str

    def assignment(self) -> set[Partition]: ...

    def return_to(self, partition: Partition, offset: int) -> bool: ...

    def note_answer(self) -> None: ...

    async def note_progress(self) -> None: ...

    async def partitions_of(self, topics: set[str]) -> set[Partition]: ...

    async def group_offsets(
        self, partitions: set[Partition]
    ) -> dict[Partition, GroupOffset]: ...

    async def first_offsets(
        self, partitions: set[Partition]
    ) -> dict[Partition, int]: ...

    async def commit(self, offsets: Commits) -> bool: ...


class Bookkeeper(Keeper):
    """Takes each partition from its assignment to its commits.

    Attributes:
        has_bookmarks: false without their table or its privileges; None until known.
        blocking: the unverified partitions of which records have arrived.
        unsent: the offsets and labels that may be committed.

    """

    def __init__(self, client: Member) -> None:
        self._client, self._inbox = client, ""
        self.has_bookmarks: bool | None = None
        self.blocking: set[Partition] = set()
        self.unsent: Commits = {}
        self._unverified: set[Partition] = set()
        self._waiting: set[Partition] = set()  # for an operator
        self._verified: dict[Partition, Bookmark | None] = {}
        # The last offset that became unsent; negative while the group has none.
        self._noted: dict[Partition, int] = {}
        self._finished: dict[Partition, int] = {}  # to be bookmarked
        self._tried: dict[Partition, int] = {}  # the highest that was not ignored
        self._uncommitted: dict[Partition, int] = {}  # the lowest that it has read
        self._rewinds: Commits = {}
        self._survey: Survey | None = None
        self._survey_at = self._first_labels_at = -inf
        self._unlabelled: set[Partition] = set()  # of other members
        self._has_news = self._has_lost_ids = False

    @property
    def judges_lost_ids(self) -> bool:
        return bool(self.has_bookmarks)

    def allows_handlers(self) -> bool:
        return not self.blocking

    def note_record(self, partition: Partition, offset: int) -> None:
        if offset < self._uncommitted.get(partition, inf):
            if partition in self._uncommitted:  # as when the topic was recreated
                self._unverify([partition])
            self._uncommitted[partition] = offset
        if partition not in self._verified:
            self.blocking.add(partition)
            self._unverified.add(partition)

    def note_try(self, message: Message) -> None:
        partition, offset = (message.topic, message.partition or 0), message.offset or 0
        self._tried[partition] = max(offset, self._tried.get(partition, 0))

    def note_finished(self, offsets: dict[Partition, int]) -> None:
        """Take in the offsets below which all is finished, and the assignment."""
        self._note_assignment()
        moved = {
            one: at
            for one, at in offsets.items()
            if one in self._verified and at != self._noted[one]
        }
        if self.has_bookmarks:
            self._finished = moved
            self._label_starts()
        else:
            self._noted |= moved
            self.unsent |= {one: (at, "") for one, at in moved.items()}

    def is_behind(self, offsets: dict[Partition, int]) -> bool:
        """Return whether any of these offsets waits for its bookmark."""
        known = offsets.keys() & self._verified.keys()
        return any(self._noted[one] < offsets[one] for one in known)

    def start_over(self, *, has_lost_ids: bool) -> None:
        """Return to the committed offsets, as the new server may lack later events."""
        if not self.has_bookmarks:
            return
        self._has_lost_ids |= has_lost_ids
        self._note_assignment()
        self._unverify([*self._verified, *self._unverified])
        self._waiting.clear()
        self._survey_at = -inf
        for partition, offset in self._uncommitted.items():
            self._client.return_to(partition, offset)

    def note_decision(self) -> None:
        """Compare again, because an operator has ended the wait."""
        self._has_lost_ids = False
        self._waiting.clear()

    def note_failure(self, retry_at: float) -> None:
        self._survey, self._survey_at = None, retry_at

    def note_denial(self) -> None:
        super().note_denial()
        self._unverify([*self._verified])

    async def follow(self) -> None:
        """Act on the results of the chores, and prepare the next comparison."""
        if self._rewinds:
            await self._rewind()
        if self._has_news:
            await self.commit()
        if self._unverified - self._waiting and monotonic() >= self._survey_at:
            await self._ask_kafka()
        elif self._unlabelled and monotonic() >= self._first_labels_at:
            await self._ask_for_first_labels()

    async def commit(self) -> None:
        """Try to commit the offsets that are bookmarked."""
        self._has_news = False
        self._note_assignment()
        if (sent := self.unsent.copy()) and await self._client.commit(sent):
            self._client.note_answer()
            for partition, (offset, _) in sent.items() & self.unsent.items():
                del self.unsent[partition]
                if self._noted[partition] < 0:
                    self._noted[partition] = offset
                if partition in self._uncommitted:
                    self._uncommitted[partition] = offset

    def has_chore(self) -> bool:
        return bool(self._survey or self._due())

    def chore(self, store: Store) -> Steps[Report]:
        if survey := self._survey:
            return self._compare(store, survey, has_lost_ids=self._has_lost_ids)
        return self._advance_due(store)

    async def last_chore(self, store: Store) -> Steps[Report] | None:
        await self._client.note_progress()
        if self._has_news:
            await self.commit()
        return self._advance_due(store) if self._due() else None

    def _label_starts(self) -> None:
        """Commit where the reading of a partition began, if the group has no offset.

        Only then may its bookmark advance. After an interrupted first commit, it would
        look like a copy of another group's, and get an origin that no backup has.
        """
        for partition, offset in self._finished.items():
            if self._noted[partition] < 0 and (row := self._verified[partition]):
                row = row._replace(offset=self._uncommitted.get(partition, offset))
                self.unsent[partition] = row.offset, row.label(self._inbox)
                self._has_news = True

    def _due(self) -> list[Partition]:
        """Return the partitions whose bookmarks can advance."""
        return [one for one in self._finished if self._noted[one] >= 0]

    def _note_assignment(self) -> None:
        assigned = self._client.assignment()
        gone = {*self._verified, *self._unverified, *self._uncommitted} - assigned
        self._unverify(gone)
        for partition in gone:
            self._uncommitted.pop(partition, None)
        self.blocking &= assigned
        self._unverified = assigned - self._verified.keys()
        self.error = self.error if self._unverified else None

    def _unverify(self, partitions: Iterable[Partition]) -> None:
        for partition in partitions:
            for known in self._verified, self._finished, self.unsent, self._rewinds:
                known.pop(partition, None)
            self._unverified.add(partition)
            if partition in self._uncommitted:
                self.blocking.add(partition)
            if self._survey and partition in self._survey.own:
                self._survey, self._survey_at = None, -inf

    async def _ask_kafka(self) -> None:
        self._note_assignment()
        if not (wanted := self._unverified - self._waiting):
            return
        client, offsets = self._client, {}
        if others := await client.partitions_of({topic for topic, _ in wanted}):
            offsets = await client.group_offsets(wanted | others)
        own = {one for one in wanted & offsets.keys() if offsets[one].offset >= 0}
        # Only for these, because the request can wait behind a fetch.
        if unread := wanted & offsets.keys() - own:
            for partition, first in (await client.first_offsets(unread)).items():
                offsets[partition] = offsets[partition]._replace(first=first)
                own.add(partition)
        self.error = None if own == wanted else "cannot read the group's offsets"
        self._survey = Survey(client.group, offsets, own) if own else None
        self._survey_at = inf if own else monotonic() + _RETRY_S

    async def _ask_for_first_labels(self) -> None:
        """Have other members' first labels compared, as they may be a second service's.

        Services that start together in a new group find none at their assignment.
        """
        self._unlabelled -= self._client.assignment()
        if self._unlabelled and not self._survey:
            offsets = await self._client.group_offsets(self._unlabelled)
            if found := {one: group for one, group in offsets.items() if group.label}:
                self._survey = Survey(self._client.group, found, set())
        self._first_labels_at = monotonic() + _FIRST_LABELS_S

    def _compare(
        self, store: Store, survey: Survey, *, has_lost_ids: bool
    ) -> Steps[Report]:
        found = yield from compare(
            store, survey, has_lost_ids=has_lost_ids, is_denied=self.is_denied
        )
        if not found and self.has_bookmarks is not False:
            _log.warning(NO_BOOKMARKS, store.consumer, store.tables.offsets)
        return partial(self._note_comparison, store.consumer, survey, found)

    def _note_comparison(
        self, inbox: str, survey: Survey, found: Comparison | None
    ) -> None:
        self._inbox = inbox
        unmarked = Loss.NO_BOOKMARK if self._has_lost_ids else None
        self._loss = found.loss if found else unmarked
        self.has_bookmarks, self._has_lost_ids = bool(found), False
        self._unlabelled -= survey.offsets.keys()
        self._unlabelled |= {one for one, at in survey.offsets.items() if not at.label}
        if survey is not self._survey:  # the assignment has changed
            return
        self._survey, self._survey_at = None, monotonic() + _RETRY_S * bool(self.error)
        for partition in survey.own:
            row, group = found and found.rows[partition], survey.offsets[partition]
            if row and row.state == REWIND:
                self._rewinds[partition] = row.offset, row.label(inbox)
            elif row and row.state:
                self._waiting.add(partition)
            else:
                self._verified[partition], self._noted[partition] = row, group.offset
                self._unverified.discard(partition)
                self.blocking.discard(partition)
                if row and row.offset == group.offset and row != group.label:
                    self._send(partition, row)

    def _advance_due(self, store: Store) -> Steps[Report]:
        finished = {one: self._finished.pop(one) for one in self._due()}
        rows = {
            partition: row._replace(offset=offset)
            for partition, offset in finished.items()
            if (row := self._verified[partition])
        }
        tried = {one for one in rows if self._tried.get(one, -1) >= self._noted[one]}
        return self._advance(store, rows, tried)

    def _advance(
        self, store: Store, rows: dict[Partition, Bookmark], tried: set[Partition]
    ) -> Steps[Report]:
        keys = {one: Key(store.consumer, self._client.group, *one) for one in rows}
        yield from bookmark_rows.begin(store)
        given = {keys[one]: row for one, row in rows.items()}
        counting = {keys[one] for one in tried}
        stored = yield from bookmark_rows.advance(store, given, counting)

        def report() -> None:
            for partition in rows.keys() & self._verified.keys():
                if row := stored.get(keys[partition]):
                    self._verified[partition] = row
                    self._send(partition, row)
                else:
                    self._unverify([partition])

        return report

    def _send(self, partition: Partition, row: Bookmark) -> None:
        self._noted[partition], self._has_news = row.offset, True
        self.unsent[partition] = row.offset, row.label(self._inbox)

    async def _rewind(self) -> None:
        """Seek and commit. The next comparison finds whether that has worked."""
        self._note_assignment()
        rewinds, self._rewinds, sought = self._rewinds, {}, {}
        for partition, (offset, label) in rewinds.items():
            if self._client.return_to(partition, offset):
                _log.warning(
                    "rewinding %r, partition %d, to offset %d", *partition, offset
                )
                self._uncommitted[partition], sought[partition] = (
                    offset,
                    (offset, label),
                )
        if not (sought and await self._client.commit(sought) and sought == rewinds):
            self._survey_at = monotonic() + _RETRY_S
