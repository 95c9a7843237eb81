"""Publishes rows from the outbox table, for resnapshot, backfill and replay."""

from __future__ import annotations

import secrets
import time
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import structlog

from cdc.errors import (
    ColumnMissing,
    MappingError,
    RecordRefused,
)
from cdc.parking.entry import Outcome
from cdc.parking.outcomes import Outcomes
from cdc.parking.store import ParkingLost, ParkingStore
from cdc.position import interrupted
from cdc.recovery.delivery import RowDelivery
from cdc.recovery.disk_set import DiskSet
from cdc.recovery.progress import Progress
from cdc.recovery.selection import SelectedRows
from cdc.recovery.sink_connection import SinkConnection
from cdc.recovery.triage import Exclusions, Triage
from cdc.relay.leadership import stored_position
from cdc.sinks import remedies_of

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterator,
        Callable,
        Collection,
        Iterator,
    )
    from types import TracebackType
    from typing import Self

    from cdc.position import Position
    from cdc.recovery.triage import StreamState
    from cdc.relay.config import RelayConfig
    from cdc.relay.lease import LeaderLease
    from cdc.sinks import Sink
    from cdc.table.snapshot.bounds import Bounds
    from cdc.table.snapshot.reader import Piece, Snapshot
    from cdc.table.snapshot.survey import Survey

_log = structlog.get_logger("cdc.recovery")


def new_run_id() -> str:
    """Return a new value for the ``cdc.replay`` header."""
    return f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}-{secrets.token_hex(3)}"


@contextmanager
def suggesting_park(command: str = "") -> Iterator[None]:
    """Add advice on parking to any error that the block raises for a rejected row.

    The advice is to run ``command`` with ``--park``. If no command is given, it is to
    set ``CDC_ON_REFUSED=park``.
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
        lease: the relay's lock, if the caller holds it.
        before_send: raises if that lock may be lost; see :class:`cdc.sinks.Sink`.
        dry_run: count the rows without publishing them.
        reads_back: whether to read the sink first, and omit the events that it already
            has. Applies only if the caller holds the relay's lock.
        run_id: the value of each event's ``cdc.replay`` header.
        progress: the counts of the latest call to :meth:`publish`.

    """

    config: RelayConfig
    sink: Sink
    on_progress: Callable[[Progress], None] = lambda _progress: None
    lease: LeaderLease | None = None
    before_send: Callable[[], None] | None = None
    dry_run: bool = False
    reads_back: bool = True
    run_id: str = field(default_factory=new_run_id)
    store: ParkingStore = field(init=False)
    progress: Progress = field(init=False, default_factory=Progress)
    _stack: AsyncExitStack = field(init=False)
    _restored_seq: int = field(init=False, default=0)
    _connection: SinkConnection = field(init=False)

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(remedies_of(self.sink))
            self._connection = SinkConnection(self.sink, self.lease, self.before_send)
            if not self.dry_run:
                await stack.enter_async_context(self._connection)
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
        """Close and reopen the sink, which is unusable after a failure."""
        await self._connection.reconnect()

    def accounted(self, position: Position) -> Position:
        """Adjust ``position`` if the parking store has lost its events.

        The returned position marks the outbox rows of those events as possibly
        unpublished, so that recovery reads them again. If the store is intact,
        ``position`` is returned unchanged.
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
        """Return ``position`` with the results of this run, ready to be stored.

        The position gets a summary of the parked and skipped events. It also gets the
        highest ``seq`` among the outbox rows that were restored from another cluster.
        """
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
            stream: the stored position and where streaming will resume. Only a caller
                that holds the leader lock passes this. If it is None, events are
                published even if the sink has them, and rejected rows are reported but
                not parked.
            retries: the earlier outcomes to retry. For example, ``[Outcome.SKIPPED]``
                publishes the rows that were skipped before.
            backlog: the rows to omit because the stream will deliver them, each as
                ``(table, id, key)``.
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
        rows = SelectedRows(config, snapshot, bounds, survey, self.run_id)
        outcomes = Outcomes(position, self.store.log)
        recording = None if self.dry_run else stream
        async with self._exclusions(rows, stream, retries, backlog) as exclusions:
            triage = Triage(
                self.store,
                config.parking,
                outcomes,
                recording,
                retries,
                exclusions=exclusions,
            )
            await RowDelivery(
                self._connection, config, triage, self.progress, self.on_progress
            ).run(rows.pieces())
        if not self.dry_run:
            await self.store.settle(triage.recovered, Outcome.PUBLISHED)
        return self.progress

    @asynccontextmanager
    async def _exclusions(
        self,
        rows: SelectedRows,
        stream: StreamState | None,
        retries: Collection[Outcome],
        backlog: DiskSet | None,
    ) -> AsyncIterator[Exclusions]:
        """Yield the information needed to decide which rows not to publish.

        A row is left out if the sink already has its event, if the stream will deliver
        it, or if a parked event blocks its key. The sink's reader stays open during the
        block.
        """
        log, published = self.store.log, None
        blocking, unread = await rows.parked_events(log, stream) if stream else ((), ())
        async with self._connection.reading() as reader, AsyncExitStack() as stack:
            if reader is not None and stream is not None and self.reads_back:
                known = stack.enter_context(DiskSet())
                skipped = log.skipped.values() if Outcome.SKIPPED in retries else ()
                published = rows.published_ids(
                    reader, known, stream, skipped, self._count_read_back
                )
            positions = [entry.position for entry in unread]
            yield Exclusions(backlog, published, blocking, positions)

    def _count_read_back(self, records: int) -> None:
        self.progress.read_back += records
        self.on_progress(self.progress)

    def pieces(
        self, snapshot: Snapshot, bounds: Bounds, survey: Survey | None = None
    ) -> AsyncGenerator[Piece, None]:
        """Read the outbox rows within ``bounds``, and yield them as lists of events.

        Nothing is published. An invalid row does not raise an error: a
        ``RejectedEvent`` takes its place in the list.
        """
        source, mapping = self.config.source, self.config.mapping
        return snapshot.events(
            source, mapping, bounds, run_id=self.run_id, survey=survey
        )

    async def _position(self, stream: StreamState | None) -> Position | None:
        """Return the relay's stored position; None if it is missing or not needed.

        If ``stream`` is given, its position is returned. Otherwise the position store
        is read only if there are parked or skipped events, because the position is
        needed to recognize the rows of those events.
        """
        if stream is not None or self.store.log.held is None:
            return stream.position if stream else None
        async with self.sink.positions as positions:
            return await stored_position(positions, self.config.name)


def _warn(survey: Survey) -> None:
    if survey.approximation:
        _log.warning(
            "order_approximate",
            reason=f"the order of events is approximate: {survey.approximation}",
            remedy="`cdc init --upgrade` adds txid and seq for future rows"
            * survey.has_unsequenced,
        )
    for ambiguity in survey.ambiguities:
        _log.warning("time_zone_unknown", reason=ambiguity)
