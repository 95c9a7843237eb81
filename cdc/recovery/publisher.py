"""One run that publishes rows from the table: what resnapshot and replay share."""

from __future__ import annotations

import secrets
from contextlib import AsyncExitStack, aclosing, contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

import structlog

from cdc.errors import ColumnMissing, MappingError, RecordRefused
from cdc.parking.entry import Outcome
from cdc.parking.outcomes import Outcomes
from cdc.parking.store import ParkingLost, ParkingStore
from cdc.position import interrupted
from cdc.recovery.disk_set import DiskSet
from cdc.recovery.newer_values import NewerValues
from cdc.recovery.published_ids import PublishedIds
from cdc.recovery.sender import Sender
from cdc.recovery.triage import Triage
from cdc.relay.leadership import stored_position
from cdc.sinks import remedies_of
from cdc.table.snapshot.reader import open_snapshot
from slots.postgres import connect

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Collection, Iterator
    from types import TracebackType
    from typing import Self

    from cdc.parking.entry import Entry
    from cdc.position import Position
    from cdc.recovery.progress import Progress
    from cdc.recovery.triage import Handover
    from cdc.relay.leadership import RelayConfig
    from cdc.sinks import Sink
    from cdc.table.snapshot.bounds import Bounds
    from cdc.table.snapshot.reader import Piece, Snapshot, Survey

SKEW_MS: Final = 300_000
"""The clocks of the server, the relay and the brokers may differ by this much."""

_log = structlog.get_logger("cdc.recovery")


def new_run_id() -> str:
    """Return what the events of one run carry as ``cdc.replay``."""
    return f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}-{secrets.token_hex(3)}"


@contextmanager
def offering_to_park(command: str) -> Iterator[None]:
    """Add to the error for a rejected row how a command can continue without it."""
    try:
        yield
    except (MappingError, RecordRefused) as exc:
        is_one_row = isinstance(exc, MappingError) or exc.event_position
        if is_one_row and not isinstance(exc, ColumnMissing):
            way_out = f"to continue without rejected rows: {command} --park"
            exc.hint = "; ".join(filter(None, (exc.hint, way_out)))
        raise


@dataclass(slots=True, kw_only=True)
class RowPublisher:
    """Publishes rows of snapshots. Entering it enters the sink and its parking store.

    Attributes:
        leading: prepares the sink for the holder of the relay's lock.
        dry_run: only count.
        run_id: the events carry it.

    """

    config: RelayConfig
    sink: Sink
    on_progress: Callable[[Progress], None] = lambda _progress: None
    leading: Callable[[Sink], Sink] = lambda sink: sink
    dry_run: bool = False
    run_id: str = field(default_factory=new_run_id)
    store: ParkingStore = field(init=False)
    _stack: AsyncExitStack = field(init=False)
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
        """Enter the sink anew: a rejection breaks it."""
        before_send = self.sink.before_send
        await self._connected.aclose()
        await self._connected.enter_async_context(self.leading(self.sink))
        self.sink.before_send = before_send

    def accounted(self, position: Position) -> Position:
        """Return a position that proves nothing of events in a lost parking store."""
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
        """Return the position to store after the run, with what it has withheld."""
        return self.store.annotate(position, self.config.source.time_column)

    async def publish(
        self,
        snapshot: Snapshot,
        bounds: Bounds,
        handover: Handover | None = None,
        *,
        since_ms: int | None = None,
        retries: Collection[Outcome] = (),
        backlog: DiskSet | None = None,
    ) -> Progress:
        """Publish rows; return when all are acknowledged, parked or skipped.

        Args:
            snapshot: to read from.
            bounds: of the rows.
            handover: given by the holder of the relay's lock. Without it, events that
                the sink holds are published again, and rejected rows are only reported.
            since_ms: the sink is read back from here or from the oldest row on,
                whichever is earlier.
            retries: rows with these outcomes are tried again.
            backlog: table, id and key of the rows that the stream will deliver.

        """
        config = self.config
        survey = await snapshot.survey(config.source, config.mapping, bounds)
        _warn(survey)
        outcomes = Outcomes(await self._position(handover), self.store.log)
        triage = Triage(
            self.store, config.parking, None if self.dry_run else handover, retries
        )
        rows = Sender(self, outcomes, triage, backlog)
        reader = self.sink.record_reader or self.sink.published_ids
        async with AsyncExitStack() as stack:
            if handover is not None:
                triage.block(await self._parked_elsewhere(snapshot, bounds, outcomes))
                if survey.disorder:
                    # Their rows may sort after rows that committed later.
                    triage.block(filter(handover.has_passed, self._parked(outcomes)))
            if reader is not None:
                await stack.enter_async_context(reader)
            if reader is not None and handover is not None:
                # An UPDATE or a table rewrite makes old rows look recent.
                oldest_ms = min(
                    survey.oldest_ms, snapshot.at_ms if since_ms is None else since_ms
                )
                known = stack.enter_context(DiskSet())
                rows.published = PublishedIds(
                    reader,
                    known,
                    since_ms=self.read_back_from(oldest_ms),
                    epoch=handover.position.epoch,
                    run_id=self.run_id,
                    reread=None if survey.disorder else lambda: self._reread(bounds),
                )
                skipped = self.store.log.skipped if Outcome.SKIPPED in retries else {}
                rows.published.newer = NewerValues(
                    known,
                    handover.position,
                    gaps=set().union(*(bounds.gaps or handover.gaps or {}).values()),
                    horizon=bounds.horizon,
                    skipped=skipped.values(),
                    pending_from=handover.passed if bounds.gaps else "",
                )
            return await rows.publish_all(self.pieces(snapshot, bounds), survey)

    def read_back_from(self, at_ms: int) -> int:
        """Return the earliest record timestamp of events published since a time."""
        return 0 if self.config.mapping.columns.timestamp else max(0, at_ms - SKEW_MS)

    def pieces(self, snapshot: Snapshot, bounds: Bounds) -> AsyncGenerator[Piece, None]:
        """Yield rows as events, including those that cannot be mapped."""
        source, mapping = self.config.source, self.config.mapping
        return snapshot.events(source, mapping, bounds, run_id=self.run_id)

    async def _position(self, handover: Handover | None) -> Position | None:
        """Return the position, if there is one and it matters for the outcomes."""
        if handover is not None or self.store.log.held is None:
            return handover.position if handover else None
        async with self.sink.positions as positions:
            return await stored_position(positions, self.config.name)

    async def _reread(self, bounds: Bounds) -> AsyncGenerator[Piece, None]:
        # A key's newest row may follow its gap, or be published but not yet confirmed.
        bounds = replace(bounds, gaps=None, polled=None)
        async with (
            await connect(self.config.target) as connection,
            open_snapshot(connection, None) as snapshot,
            aclosing(self.pieces(snapshot, bounds)) as pieces,
        ):
            async for piece in pieces:
                yield piece

    def _parked(self, outcomes: Outcomes) -> list[Entry]:
        parked = self.store.log.events
        return [one for one in outcomes.entries if one.position in parked]

    async def _parked_elsewhere(
        self, snapshot: Snapshot, bounds: Bounds, outcomes: Outcomes
    ) -> list[Entry]:
        """Return the parked events that block their key from the first row on.

        Those among the rows block only the rows after them.
        """
        heads = self.store.log.events
        parked = self._parked(outcomes)
        firsts = {heads[one.position][:2]: one for one in reversed(parked)}
        absent = set(firsts.values())
        if absent:
            unclaimed = Outcomes(outcomes.position, self.store.log)
            among = replace(bounds, ids={one.event_id for one in absent})
            async for piece in self.pieces(snapshot, among):
                absent -= {
                    unclaimed.claim(event, piece.table, xid)
                    for event, xid in zip(piece, piece.xids, strict=True)
                }
        return list(absent)


def _warn(survey: Survey) -> None:
    if survey.disorder:
        _log.warning(
            "order_approximate",
            reason=f"the order of events is approximate: {survey.disorder}",
            remedy="`cdc init --upgrade` adds txid and seq for future rows"
            * ("txid" in survey.disorder),
        )
    for ambiguity in survey.ambiguities:
        _log.warning("time_zone_unknown", reason=ambiguity)
