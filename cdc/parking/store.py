"""One relay's view of the parking store: every read and write goes through here."""

from __future__ import annotations

import time
from itertools import islice
from typing import TYPE_CHECKING, Final

import orjson
import structlog

from cdc.errors import (
    CdcError,
    OperatorNeeded,
    RequirementMissing,
    SettingsError,
    SinkDenied,
    TooManyParked,
)
from cdc.outbox.event import position_of
from cdc.parking.entry import VERSION, Outcome, including
from cdc.parking.log import (
    CORRECTION,
    FAILURE,
    REMOVED,
    SETTLED,
    ParkedLog,
    document_of,
)
from cdc.position.gaps import unproven_between
from slots.text import counted

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
    from typing import Self

    from cdc.parking.entry import Entry, XidRange
    from cdc.parking.log import RejectedEvent
    from cdc.position import Position
    from cdc.sinks import ParkingPlace, Sink

MAX_PARKED: Final = 1_000_000
"""This many parked events take 250 MB of memory, and add half a minute to startup."""

MAX_SKIPPED: Final = 10_000
"""How many skipped events are recorded individually.

Further ones are recorded in the stored position, as a range of transaction ids.
"""

MAX_DISCARDED: Final = 10_000
"""How many discarded events are recorded individually.

For older ones, only the range of their transaction ids is kept.
"""

_log = structlog.get_logger("cdc.relay")


class ParkingLost(OperatorNeeded):
    """The position refers to events that the parking store no longer has."""

    section = "an-event-cannot-be-delivered"
    hint = (
        "restore the parking topic, table or file, or the setting that names it;"
        " otherwise recover the events from the outbox table: cdc recover"
    )


def required_parking_place(sink: Sink) -> ParkingPlace:
    """Return where a sink parks events; raise SettingsError if it cannot."""
    if sink.parking is None:
        raise SettingsError(
            "this sink has no place to park events that cannot be delivered",
            hint="use CDC_ON_REFUSED=stop or skip; with CDC_SINK=jsonl, set"
            " CDC_JSONL__PATH to a file",
        )
    return sink.parking


class ParkingStore:
    """Keeps track of parked, skipped and discarded events in a topic or table.

    Opening the store reads the records that were added since it was last read.

    Args:
        sink: provides the topic or table, if it supports parking. The sink does not
            have to be open.
        relay: the relay's name.
        detailed: the maximum number of parked events whose details are kept in memory.
        most: the limit on parked events.

    Attributes:
        denial: the permission error, if reading the topic or table was denied. Opening
            the store does not raise this error, because most relays never park
            anything.
        skip_obstacle: the error that has kept skipped events from being recorded.

    """

    def __init__(
        self,
        sink: Sink,
        relay: str,
        *,
        detailed: int = MAX_PARKED,
        most: int = MAX_PARKED,
    ) -> None:
        self.place = sink.parking
        self.log = ParkedLog(relay, detailed, sink.order_scope)
        self.read_to = 0
        self.denial: SinkDenied | None = None
        self._limit = most
        self._is_created = False
        self._records_skips = True
        self.skip_obstacle: CdcError | None = None
        self._unrecorded: XidRange | None = None

    async def __aenter__(self) -> Self:
        self.denial, self._records_skips, self._unrecorded = None, True, None
        if self.place is not None:
            await self.place.__aenter__()
            try:
                await self.refresh()
            except SinkDenied as exc:
                self.denial = exc
            except BaseException:
                await self.__aexit__()
                raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        if self.place is not None:
            self.place.before_send = None
            await self.place.__aexit__(None, None, None)

    def forget(self) -> None:
        """Discard the cached log, so that the next read starts from the beginning."""
        self.log = ParkedLog(self.log.relay, self.log.detailed, self.log.scope)
        self.read_to, self._is_created = 0, False

    async def create(self) -> None:
        """Create the topic or table, unless it exists."""
        if not self._is_created:
            for created in await self._required().make():
                _log.warning("parking_place_made", what=created)
            self._is_created = True

    async def refresh(self) -> None:
        """Apply the records that were appended since the last read.

        Raises OperatorNeeded if a record's format is not supported.
        """
        async for piece in self._required().read(self.read_to):
            for key, document in piece.records:
                self.log.take(key, document)
            self.read_to = piece.next
        for name, fault in self.log.unreadable.items():
            raise OperatorNeeded(
                f"record {self.log.key_of(name)} in the parking store {fault}",
                hint="run the version of walferry that wrote it, or a newer one",
            )

    def verify(self, position: Position | None) -> None:
        """Raise if the position refers to parked events that are lost or unreadable."""
        if position is None or not (
            position.parking.has_parked or position.parking.held_event
        ):
            return
        if self.denial is not None:
            raise SinkDenied(
                "this relay has parked or skipped events, and may not read them any"
                " more: later events with their keys would overtake them",
                hint=self.denial.hint,
            )
        if not self.log.accounts_for(position.parking.held_event):
            raise ParkingLost(
                f"relay {self.log.relay} has parked or skipped events, but the parking"
                " store no longer has them: it was deleted, emptied or renamed"
            )

    def annotate(self, position: Position) -> Position:
        """Return the position with a summary of the parked and skipped events."""
        log = self.log
        if self._unrecorded is not None:
            first, last = self._unrecorded.full(position)
            position = unproven_between(position, first, last)
            if last < (position.coverage.horizon or 0):
                # An earlier write has already stored these transactions as unproven.
                self._unrecorded = None
        return position.with_parking(
            has_parked=bool(log.events),
            held_event=next(iter(log.events or log.skipped), ""),
            held_xid=0 if log.held is None else log.held.full(position)[0],
        )

    async def documents(self) -> AsyncIterator[list[tuple[str, bytes]]]:
        """Yield the positions and documents of parked events, in chunks."""
        log = self.log
        async for piece in self._required().read():
            yield [
                (name, document)
                for key, document in piece.records
                if (name := log.name_of(key) or "") in log.events and document
            ]

    async def write(self, documents: Iterable[tuple[str, bytes | None]]) -> None:
        """Store documents by name, durably and in order; None deletes one."""
        records = [(self.log.key_of(name), document) for name, document in documents]
        if records:
            await self._required().append(records)
        for key, document in records:
            self.log.take(key, document)

    async def keep(
        self,
        rejected: Sequence[RejectedEvent],
        replaced: Collection[str] = (),
        moved: Iterable[tuple[str, bytes]] = (),
    ) -> None:
        """Park rejected events, or record that they are skipped; log each of them.

        The same write parks the documents in ``moved`` at their new positions, and
        removes the parked events at the positions in ``replaced``. A crash therefore
        leaves no event parked twice.
        """
        parked = {
            position_of(event.headers): document_of(event)
            for event in rejected
            if not event.is_skipped
        }
        await self._park(dict(sorted([*parked.items(), *moved])), replaced)
        await self._skip([event.entry() for event in rejected if event.is_skipped])
        for event in rejected:
            if not event.is_behind:
                _report(event)

    async def release(self, positions: Collection[str]) -> None:
        """Delete these parked events, with their corrections and failure reasons."""
        await self.write(self._removal(self._records_of(positions)))

    async def record_failures(self, reasons: Mapping[str, str]) -> None:
        """Store why the retries of parked events have failed, given by position."""
        log = self.log
        await self.write(
            (FAILURE + position, orjson.dumps({"reason": reason}))
            for position, reason in reasons.items()
            if position in log.events and reason != log.failures.get(position)
        )

    async def settle(self, entries: Sequence[Entry], outcome: Outcome) -> None:
        """Record the final outcome of parked or skipped events."""
        if not entries:
            return
        now_ms = time.time_ns() // 1_000_000
        settled = [entry._replace(outcome=outcome, at_ms=now_ms) for entry in entries]
        documents = [(SETTLED + entry.position, entry.document()) for entry in settled]
        await self.write([*self._marker(), *documents])
        await self.release(
            self.log.events.keys() & {entry.position for entry in entries}
        )

    async def trim(self, passed: str) -> None:
        """Delete the oldest records of finished events, to limit the store's size.

        An event is finished once it is discarded, or is published after being parked or
        skipped. The deleted records of discarded events are summarized in one record,
        which holds the range of their xids.

        ``passed`` is a ``cdc.position`` before which the stream cannot resend any
        event. Only the records of events before that position are deleted.
        """
        log, span = self.log, self.log.forgotten
        passed_ones = (
            entry for entry in log.settled.values() if entry.position < passed
        )
        old = [*islice(passed_ones, max(0, len(log.settled) - MAX_DISCARDED))]
        for entry in old:
            span = (
                including(span, entry) if entry.outcome is Outcome.DISCARDED else span
            )
        if span is not None and span != log.forgotten:
            marker = {"version": VERSION, "forgotten": [*span]}
            await self.write([(REMOVED, orjson.dumps(marker))])
        await self.write(self._removal([SETTLED + entry.position for entry in old]))

    async def _park(self, new: Mapping[str, bytes], replaced: Collection[str]) -> None:
        log = self.log
        if not new:
            return
        if len(log.events) + len(new) - len(replaced) > self._limit:
            raise TooManyParked(
                f"{counted(len(log.events), 'event is', 'events are')} parked:"
                " that is the limit"
            )
        fulfilled = [
            (name, None)
            for name, positions in log.wanted("park").items()
            if all(position in log.events or position in new for position in positions)
        ]
        removal = self._removal(self._records_of(replaced))
        await self.write([*new.items(), *fulfilled, *removal])

    async def _skip(self, entries: Sequence[Entry]) -> None:
        room = max(0, MAX_SKIPPED - len(self.log.skipped))
        if entries and self._records_skips:
            obstacle = self.skip_obstacle = await self._record_skips(entries[:room])
            if obstacle is None:
                entries = entries[room:]
            if entries:
                self._records_skips = False
                _log.warning(
                    "skips_not_recorded",
                    reason=f"{obstacle or f'{MAX_SKIPPED} events are skipped already'};"
                    " retention keeps all rows near further skipped events",
                    remedy=obstacle.hint
                    if obstacle
                    else "cdc parked discard --skipped --all --yes",
                )
        for entry in entries:
            self._unrecorded = including(self._unrecorded, entry)

    async def _record_skips(self, entries: Sequence[Entry]) -> CdcError | None:
        """Record skipped events; return the error if the store is not usable.

        The error is not raised, because skipping must work without a parking store.
        """
        if self.denial is not None:
            return self.denial
        try:
            await self.create()
        except CdcError as exc:
            return exc
        try:
            await self.write(
                (SETTLED + entry.position, entry.document()) for entry in entries
            )
        except (SinkDenied, RequirementMissing) as exc:
            return exc
        return None

    def _records_of(self, positions: Collection[str]) -> list[str]:
        corrected = self.log.corrections.keys() & positions
        failed = self.log.failures.keys() & positions
        return [
            *sorted(positions),
            *(CORRECTION + position for position in corrected),
            *(FAILURE + position for position in failed),
        ]

    def _removal(self, names: Sequence[str]) -> list[tuple[str, bytes | None]]:
        return [*self._marker(), *((name, None) for name in names)] if names else []

    def _marker(self) -> list[tuple[str, bytes]]:
        marker = REMOVED, orjson.dumps({"version": VERSION})
        return [] if self.log.has_removed else [marker]

    def _required(self) -> ParkingPlace:
        if self.place is None:
            raise SettingsError("this sink has no place to park events")
        return self.place


def _report(event: RejectedEvent) -> None:
    position = position_of(event.headers)
    facts = {"position": position, "event_id": event.event_id, "reason": event.reason}
    if event.is_skipped:
        _log.warning("event_skipped", **facts)
        return
    remedy = (
        f"once it can be delivered: cdc parked retry {position}; to discard it:"
        f" cdc parked discard {position} --yes"
    )
    _log.warning("event_parked", remedy=remedy, **facts)
