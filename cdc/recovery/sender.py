"""Carries the rows of one snapshot to the sink, apart from those to be withheld."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from cdc.errors import RecordRefused, SinkDenied
from cdc.outbox import batch_of
from cdc.parking.delivery import completed
from cdc.parking.entry import Outcome
from cdc.recovery.republishing import Republisher
from cdc.recovery.triage import Candidate, Triage

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Sequence

    from cdc.outbox import Event, EventBatch
    from cdc.parking.entry import Entry
    from cdc.parking.outcomes import Outcomes
    from cdc.parking.store import ParkingStore
    from cdc.recovery.disk_set import DiskSet
    from cdc.recovery.progress import Progress
    from cdc.recovery.published_ids import PublishedIds
    from cdc.relay.leadership import RelayConfig
    from cdc.sinks import Delivery, Sink
    from cdc.table.snapshot.reader import Piece, Survey


class Run(Protocol):
    """What is needed of :class:`cdc.recovery.publisher.RowPublisher`."""

    config: RelayConfig
    sink: Sink
    store: ParkingStore
    dry_run: bool
    run_id: str

    @property
    def on_progress(self) -> Callable[[Progress], None]:
        """Called after each piece."""
        ...

    async def reconnect(self) -> None:
        """Enter the sink anew."""
        ...

    def read_back_from(self, at_ms: int) -> int:
        """Return the earliest record timestamp of events published since a time."""
        ...


class Sender:
    """Filters pieces on their way to the sink, and resends one after a rejection."""

    def __init__(
        self, run: Run, outcomes: Outcomes, triage: Triage, backlog: DiskSet | None
    ) -> None:
        self._run = run
        self._outcomes = outcomes
        self._triage = triage
        self._backlog = backlog
        self._piece: list[Candidate] = []
        self._recovered: list[Entry] = []
        self._present = 0
        self.published: PublishedIds | None = None

    async def publish_all(
        self, pieces: AsyncGenerator[Piece, None], survey: Survey
    ) -> Progress:
        """Publish what is new among the pieces, and record what became of the rest."""
        run = self._run
        republisher = Republisher(
            None if run.dry_run else self,
            self.new,
            window_bytes=run.config.window_bytes,
            on_progress=run.on_progress,
            orders_across_topics=run.sink.orders_across_topics,
        )
        self._progress = progress = republisher.progress
        progress.total, progress.disorder = survey.rows, survey.disorder
        await republisher.publish(pieces)
        await self._end_piece()
        if not run.dry_run:
            await run.store.settle(self._recovered, Outcome.PUBLISHED)
        progress.present, progress.withheld = self._present, dict(self._triage.withheld)
        return progress

    async def new(self, piece: Piece) -> list[Event]:
        """Return the events of a piece that are to be sent."""
        await self._end_piece()
        backlog, published = self._backlog, self.published
        for event, xid in zip(piece, piece.xids, strict=True):
            entry = self._outcomes.claim(event, piece.table, xid)
            if backlog and backlog.take((piece.table, event.event_id, event.key)):
                self._triage.withheld[Outcome.PENDING.value] += 1
            elif (
                published
                and event.topic
                and not (entry and entry.outcome is Outcome.PARKED)
                and await published.has(event, xid, entry)
            ):
                self._present += 1
                self._recovered += [entry] if entry else []
            else:
                self._piece.append(Candidate(event, xid, entry))
        return self._triage.sort(self._piece)

    async def _end_piece(self) -> None:
        rows, self._piece = self._piece, []
        self._recovered += [row.entry for row in rows if row.entry and not row.reason]
        await self._triage.record(rows)

    @property
    def troubles(self) -> Sequence[str]:
        """What the sink waits for."""
        return self._run.sink.troubles

    async def publish(self, batch: EventBatch) -> Delivery:
        """Publish a batch. If rejections are tolerated, wait for it right here.

        A cursor cannot go back, so nothing is read on before a piece is settled.
        """
        run = self._run
        if run.config.on_refused == "stop":
            return await run.sink.publish(batch)
        events = batch.events
        while events := self._still_wanted(events):
            try:
                await (await run.sink.publish(batch_of(events)))
                break
            except RecordRefused as exc:
                if not self._triage.learn(exc):
                    raise
            await run.reconnect()
            self._triage.sort(self._piece)
            events = await self._not_arrived(events)
        return completed()

    def _still_wanted(self, events: list[Event]) -> list[Event]:
        withheld = {id(row.event) for row in self._piece if row.reason}
        dropped = [event for event in events if id(event) in withheld]
        # The pump counts the whole batch.
        self._progress.published -= len(dropped)
        self._progress.size_bytes -= sum(event.size_bytes for event in dropped)
        return [event for event in events if id(event) not in withheld]

    async def _not_arrived(self, events: list[Event]) -> list[Event]:
        """Return the events of a failed batch that the sink is not known to hold."""
        reader, ours = (
            self._run.sink.record_reader,
            ("cdc.replay", self._run.run_id.encode()),
        )
        if reader is None:
            return events
        missing = {(one.topic, one.event_id, one.key, one.value) for one in events}
        since_ms = self._run.read_back_from(events[0].timestamp_ms)
        for topic in {event.topic for event in events}:
            with suppress(SinkDenied):
                async for records in reader.records(topic, since_ms=since_ms):
                    missing -= {
                        (topic, one.event_id, one.key, one.value)
                        for one in records
                        if ours in one.headers
                    }
        return [
            one
            for one in events
            if (one.topic, one.event_id, one.key, one.value) in missing
        ]
