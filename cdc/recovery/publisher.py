"""Publishes rows from the outbox table, for resnapshot, backfill and replay."""

from __future__ import annotations

import asyncio
import secrets
import time
from contextlib import AsyncExitStack, aclosing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import filterfalse
from typing import TYPE_CHECKING, Final

import structlog

from cdc.errors import (
    ColumnMissing,
    MappingError,
    RecordRefused,
    SinkDenied,
    SinkUncertain,
)
from cdc.outbox import batch_of
from cdc.parking.entry import Outcome
from cdc.parking.outcomes import Outcomes
from cdc.parking.store import ParkingLost, ParkingStore
from cdc.position import interrupted
from cdc.position.window import Window
from cdc.recovery.compaction.copies import Copies
from cdc.recovery.compaction.newer_values import NewerValues
from cdc.recovery.compaction.transactions import Transactions
from cdc.recovery.disk_set import DiskSet
from cdc.recovery.progress import Progress
from cdc.recovery.published_ids import PublishedIds
from cdc.recovery.read_back import boundary_of
from cdc.recovery.sent_chunks import SentChunks
from cdc.recovery.triage import Triage
from cdc.relay.leadership import stored_position
from cdc.relay.pump import Pump
from cdc.sinks import Sender, remedies_of
from cdc.sinks.custom import OwnSink
from cdc.table.snapshot.bounds import Bounds, Unproven
from cdc.table.snapshot.inserts import Insert, read_inserts
from cdc.table.snapshot.reader import open_snapshot
from slots.postgres import connect

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Collection, Iterator
    from types import TracebackType
    from typing import Self

    from cdc.outbox import Event, EventBatch
    from cdc.position import LastTransaction, Position
    from cdc.position.window import SentBatch
    from cdc.recovery.triage import StreamState
    from cdc.relay.leadership import RelayConfig
    from cdc.sinks import Sink
    from cdc.table.snapshot.reader import Piece, Snapshot
    from cdc.table.snapshot.survey import Survey
    from slots.lsn import Lsn

SKEW_MS: Final = 300_000
"""The clocks of the server, the relay and the brokers may differ by this much."""

DELIVERY_LIMIT_S: Final = 600.0
"""Publishing fails if nothing is acknowledged for this long.

An event for a missing topic would otherwise wait forever and keep the snapshot open,
which stops VACUUM from removing dead rows.
"""

_log = structlog.get_logger("cdc.recovery")


def new_run_id() -> str:
    """Return a new value for the ``cdc.replay`` header."""
    return f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}-{secrets.token_hex(3)}"


@contextmanager
def suggesting_park(command: str = "") -> Iterator[None]:
    """Extend the hint of an error for a rejected row with the way to park such rows.

    That is ``command`` with ``--park``, or without one, a setting of the relay.
    """
    remedy = f"{command} --park" if command else "run once with CDC_ON_REFUSED=park"
    try:
        yield
    except (MappingError, RecordRefused) as exc:
        is_one_row = isinstance(exc, MappingError) or exc.event_position
        if is_one_row and not isinstance(exc, ColumnMissing):
            way_out = f"to continue without rejected rows: {remedy}"
            exc.hint = "; ".join(filter(None, (exc.hint, way_out)))
        raise


@dataclass(slots=True, kw_only=True)
class RowPublisher:
    """Publishes table rows; as a context manager, opens the sink and parking store.

    Attributes:
        leading: marks the sink as the leader's, if the caller holds the relay's lock.
        dry_run: count the rows without publishing them.
        reads_back: whether to read the sink first, and omit the events that it already
            has. Applies only if the caller holds the relay's lock.
        run_id: the value of each event's ``cdc.replay`` header.
        progress: the counts of the latest call to :meth:`publish`.

    """

    config: RelayConfig
    sink: Sink
    on_progress: Callable[[Progress], None] = lambda _progress: None
    leading: Callable[[Sink], Sink] = lambda sink: sink
    dry_run: bool = False
    reads_back: bool = True
    run_id: str = field(default_factory=new_run_id)
    store: ParkingStore = field(init=False)
    progress: Progress = field(init=False, default_factory=Progress)
    _stack: AsyncExitStack = field(init=False)
    _limit: asyncio.Timeout = field(init=False)
    _unacknowledged: int = field(init=False)
    _restored_seq: int = field(init=False, default=0)
    _connected: AsyncExitStack = field(default_factory=AsyncExitStack)

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(remedies_of(self.sink))
            await stack.enter_async_context(self._connected)
            if not self.dry_run:
                await self.reconnect()
            store = ParkingStore(self.sink, self.config.name)
            self.store = await stack.enter_async_context(store)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._stack.__aexit__(kind, exc, traceback)

    async def reconnect(self) -> None:
        """Close and reopen the sink, which is unusable after a rejection."""
        await self._connected.aclose()
        await self._connected.enter_async_context(self.leading(self.sink))

    def accounted(self, position: Position) -> Position:
        """Return the position, adjusted if the parking store was lost.

        The rows of the lost parked events then count as unpublished again.
        """
        try:
            self.store.verify(position)
        except ParkingLost as exc:
            _log.warning(
                "parking_lost",
                reason=str(exc),
                remedy="their rows are read from the table",
            )
            return interrupted(
                position.with_coverage(
                    horizon=min(
                        position.coverage.horizon or 0, position.parking.held_xid
                    )
                )
            )
        return position

    def annotate(self, position: Position) -> Position:
        """Return the position to store, noting parked, skipped and restored rows."""
        restored_seq = max(position.coverage.restored_seq, self._restored_seq)
        position = position.with_coverage(restored_seq=restored_seq)
        return self.store.annotate(position)

    async def publish(
        self,
        snapshot: Snapshot,
        bounds: Bounds,
        stream: StreamState | None = None,
        *,
        retries: Collection[Outcome] = (),
        backlog: DiskSet | None = None,
        survey: Survey | None = None,
    ) -> Progress:
        """Publish rows; return when all are acknowledged, parked or skipped.

        Args:
            snapshot: the snapshot to read from.
            bounds: which rows to read.
            stream: the stored position and where streaming will resume; given only by
                a caller that holds the relay's lock. Without it, events that the sink
                holds are published again, and rejected rows are only reported.
            retries: rows whose events have one of these outcomes, such as skipped, are
                tried again.
            backlog: table, id and key of the rows that the stream will deliver.
            survey: the row counts for the same snapshot and bounds, if the caller has
                them.

        """
        config = self.config
        survey = survey or await snapshot.survey(config.source, config.mapping, bounds)
        _warn(survey)
        self.progress = Progress(
            total=survey.rows,
            disorder=survey.approximation,
            began_at=time.monotonic(),
            is_dry_run=self.dry_run,
        )
        position = await self._position(stream)
        known_seq = position.coverage.restored_seq if position else 0
        self._restored_seq = max(survey.restored_seq, known_seq)
        survey = survey._replace(restored_seq=self._restored_seq)
        outcomes = Outcomes(position, self.store.log)
        recording = None if self.dry_run else stream
        triage = Triage(self.store, config.parking, outcomes, recording, retries)
        triage.backlog = backlog
        reader = self.sink.record_reader or self.sink.published_ids
        async with AsyncExitStack() as stack:
            if stream is not None:
                await self._order_parked(triage, snapshot, bounds, stream, survey)
            if reader is not None:
                await stack.enter_async_context(reader)
            if reader is not None and stream is not None and self.reads_back:
                # An UPDATE or a table rewrite makes old rows look recent.
                since_ms = stream.since_ms
                oldest_ms = min(
                    survey.oldest_ms, snapshot.at_ms if since_ms is None else since_ms
                )
                known = stack.enter_context(DiskSet())
                since_ms = self.read_back_from(oldest_ms)
                triage.published = published = PublishedIds(
                    reader,
                    known,
                    self._newer_values(known, survey, bounds, stream, retries),
                    since_ms=since_ms,
                    epochs=stream.position.own_epochs,
                    run_id=self.run_id,
                )
                published.on_read = self._count_read_back
                if since_ms and bounds.horizon is not None:
                    published.boundary = boundary_of(stream.position, survey)
            await self.send(self.pieces(snapshot, bounds, survey), triage)
        return self.progress

    def _newer_values(
        self,
        known: DiskSet,
        survey: Survey,
        bounds: Bounds,
        stream: StreamState,
        retries: Collection[Outcome],
    ) -> NewerValues:
        rows = bounds.unproven or Unproven()
        gaps = set().union(*(rows.gaps or stream.gaps or {}).values())
        skipped = self.store.log.skipped if Outcome.SKIPPED in retries else {}
        transactions = Transactions(
            known,
            stream.position,
            gaps=gaps,
            horizon=bounds.horizon,
            skipped=skipped.values(),
            pending_from=stream.passed if rows.gaps else "",
        )
        copies = Copies(
            known,
            gaps,
            horizon=bounds.horizon,
            selects_gaps=bounds.unproven is not None,
            selects_unpolled=bool(rows.position and rows.position.polling.poll),
        )
        # A single row is not checked for a restart of seq.
        is_ordered = survey.rows > 1 and not (
            survey.may_have_copies or survey.approximation
        )
        return NewerValues(
            known,
            transactions,
            copies,
            inserts=None if is_ordered else lambda: self._inserts(bounds),
            reread=None if survey.disorder else lambda: self._reread(bounds, survey),
        )

    async def send(self, pieces: AsyncGenerator[Piece, None], triage: Triage) -> None:
        """Send the rows that ``triage`` does not withhold; await their delivery.

        Raises what a delivery raises. The pieces are closed in every case.
        """
        self._limit, self._unacknowledged = asyncio.timeout(None), 0
        batches = self._batches(pieces, triage)
        sink = self.sink.wrapped if isinstance(self.sink, OwnSink) else self.sink
        try:
            async with aclosing(pieces), aclosing(batches), self._limit:
                if isinstance(sink, Sender) and not self.dry_run:
                    await self._send_to_sender(sink, batches, triage)
                elif self.dry_run or self.config.on_refused != "stop":
                    await self._send_singly(batches, triage)
                else:
                    await self._send_pipelined(batches)
        except TimeoutError as exc:
            if not self._limit.expired():
                raise
            raise SinkUncertain(
                f"nothing was acknowledged for {DELIVERY_LIMIT_S:g} s:"
                f" {next(iter(self.sink.troubles), 'the sink does not say why')}"
            ) from exc
        if not self.dry_run:
            await self.store.settle(triage.recovered, Outcome.PUBLISHED)
        self.progress.withheld = dict(triage.withheld)
        self.on_progress(self.progress)

    async def _batches(
        self, pieces: AsyncGenerator[Piece, None], triage: Triage
    ) -> AsyncGenerator[EventBatch, None]:
        async for piece in pieces:
            batch = batch_of(await triage.select(piece))
            self.progress.rows += len(piece)
            self.progress.present = triage.present
            self.on_progress(self.progress)
            self._expect(len(batch.events))
            yield batch
            await triage.record()

    async def _send_pipelined(self, batches: AsyncGenerator[EventBatch, None]) -> None:
        def acknowledged(
            _end: Lsn, _last: LastTransaction | None, sent: SentBatch | None
        ) -> None:
            if sent is not None:
                self._count_published(sent.events, sent.size_bytes)
                self._expect(-sent.events)

        async with Pump(
            _Batches(batches),
            self.sink,
            Window(self.config.window_bytes),
            acknowledged,
            orders_across_topics=self.sink.orders_across_topics,
        ) as pump:
            await pump.run()

    async def _send_to_sender(
        self, sender: Sender, batches: AsyncGenerator[EventBatch, None], triage: Triage
    ) -> None:
        """Keep the window full; the sender rejects rows without failing their batch."""
        window_bytes = self.config.window_bytes
        with SentChunks(sender, triage, window_bytes, self._renew_deadline) as chunks:
            async for batch in batches:
                await chunks.send(batch)
                while chunks.is_oldest_due:
                    self._count_finished(*await chunks.finish_oldest())
            while chunks:
                self._count_finished(*await chunks.finish_oldest())

    async def _send_singly(
        self, batches: AsyncGenerator[EventBatch, None], triage: Triage
    ) -> None:
        """Await each batch in turn: a cursor cannot rewind after a rejection."""
        async for batch in batches:
            sent = batch if self.dry_run else await self._deliver(batch, triage)
            self._count_finished(batch, sent)

    def _count_finished(self, batch: EventBatch, accepted: EventBatch) -> None:
        self._count_published(len(accepted.events), accepted.size_bytes)
        self._expect(-len(batch.events))

    async def _deliver(self, batch: EventBatch, triage: Triage) -> EventBatch:
        """Deliver a batch without the events that the sink rejects; return the rest."""
        unsent = batch
        while unsent.events:
            try:
                await (await self.sink.publish(unsent))
                break
            except RecordRefused as exc:
                if (events := triage.reject(exc)) is None:
                    raise
            await self.reconnect()
            batch, wanted = batch_of(events), set(map(id, events))
            missing = await self._undelivered_events(unsent.events)
            unsent = batch_of([event for event in missing if id(event) in wanted])
        return batch

    async def _undelivered_events(self, events: list[Event]) -> list[Event]:
        """Return the events of a failed batch that the sink is not known to hold."""
        reader, ours = self.sink.record_reader, ("cdc.replay", self.run_id.encode())
        if reader is None:
            return events
        missing = {(one.topic, one.event_id, one.key, one.value) for one in events}
        since_ms = self.read_back_from(events[0].timestamp_ms)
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

    def _expect(self, events: int) -> None:
        """Count events as sent or, if negative, as acknowledged; move the deadline."""
        is_first = not self._unacknowledged
        self._unacknowledged += events
        if is_first or events < 0:
            self._renew_deadline()

    def _renew_deadline(self) -> None:
        if not self._limit.expired():
            deadline = asyncio.get_running_loop().time() + DELIVERY_LIMIT_S
            self._limit.reschedule(deadline if self._unacknowledged else None)

    def _count_published(self, events: int, size_bytes: int) -> None:
        self.progress.published += events
        self.progress.size_bytes += size_bytes

    def _count_read_back(self, records: int) -> None:
        self.progress.read_back += records
        self.on_progress(self.progress)

    def read_back_from(self, at_ms: int) -> int:
        """Return the earliest record timestamp of events published since a time."""
        return 0 if self.config.mapping.columns.timestamp else max(0, at_ms - SKEW_MS)

    def pieces(
        self, snapshot: Snapshot, bounds: Bounds, survey: Survey | None = None
    ) -> AsyncGenerator[Piece, None]:
        """Yield rows as events, including those that cannot be mapped."""
        source, mapping = self.config.source, self.config.mapping
        return snapshot.events(
            source, mapping, bounds, run_id=self.run_id, survey=survey
        )

    async def _position(self, stream: StreamState | None) -> Position | None:
        """Return the relay's stored position; None if it is missing or not needed.

        It is needed to recognize the rows whose events are parked or skipped, so the
        position store is read only if there are such events. ``stream`` already
        contains the position.
        """
        if stream is not None or self.store.log.held is None:
            return stream.position if stream else None
        async with self.sink.positions as positions:
            return await stored_position(positions, self.config.name)

    async def _reread(
        self, bounds: Bounds, survey: Survey
    ) -> AsyncGenerator[Piece, None]:
        # A key's newest row may be outside the selected xid ranges, or be published but
        # not yet confirmed.
        known = None if bounds.unproven else survey.for_later_snapshot()
        bounds = replace(bounds, unproven=None)
        async with (
            await connect(self.config.target) as connection,
            open_snapshot(connection, None) as snapshot,
            aclosing(self.pieces(snapshot, bounds, known)) as pieces,
        ):
            async for piece in pieces:
                yield piece

    async def _inserts(self, bounds: Bounds) -> AsyncGenerator[Insert, None]:
        source, mapping = self.config.source, self.config.mapping
        async with (
            await connect(self.config.target) as connection,
            open_snapshot(connection, None) as snapshot,
        ):
            selection = await snapshot.select(source, mapping, bounds)
            selection = replace(selection, restored_seq=self._restored_seq)
            async with aclosing(read_inserts(connection, selection, mapping)) as rows:
                async for row in rows:
                    yield row

    async def _order_parked(
        self,
        triage: Triage,
        snapshot: Snapshot,
        bounds: Bounds,
        stream: StreamState,
        survey: Survey,
    ) -> None:
        """Tell ``triage`` which parked events have no row among those selected.

        If such an event is the first of its key, it blocks that key from the first row
        on. An event whose row is selected blocks only the rows after that one.
        """
        heads = self.store.log.events
        outcomes = Outcomes(stream.position, self.store.log)
        parked = [one for one in outcomes.entries if one.position in heads]
        firsts = {heads[one.position][:2]: one for one in reversed(parked)}.values()
        unread = {*firsts, *filterfalse(stream.has_passed, parked)}
        if unread:
            among = replace(bounds, ids={one.event_id for one in unread})
            async for piece in self.pieces(snapshot, among):
                unread -= {
                    outcomes.claim(event, piece.table, xid)
                    for event, xid in zip(piece, piece.xids, strict=True)
                }
        triage.block(unread.intersection(firsts))
        triage.note_unread([one.position for one in unread])
        if survey.disorder:
            # Their rows may sort after rows that committed later.
            triage.block(filter(stream.has_passed, parked))


class _Batches:
    """Lets the publishing loop (:class:`Pump`) read batches from a generator.

    The batches come from a table and not from a slot, so :meth:`acknowledge` has
    nothing to confirm.
    """

    def __init__(self, batches: AsyncGenerator[EventBatch, None]) -> None:
        self._batches = batches

    async def next_batch(self, *, linger_s: float) -> EventBatch | None:
        del linger_s
        return await anext(self._batches, None)

    def interrupt(self) -> None:
        pass

    def acknowledge(self, position: Lsn) -> None:
        pass


def _warn(survey: Survey) -> None:
    if survey.approximation:
        _log.warning(
            "order_approximate",
            reason=f"the order of events is approximate: {survey.approximation}",
            remedy="`cdc init --upgrade` adds txid and seq for future rows"
            * ("txid" in survey.disorder),
        )
    for ambiguity in survey.ambiguities:
        _log.warning("time_zone_unknown", reason=ambiguity)
