"""One attempt to poll: become the leader, verify, publish, and shut down cleanly."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from cdc.errors import ColumnMissing, EventRefused, MappingError, RecordRefused
from cdc.outbox import EventMapping, RowMapper, TableName
from cdc.outbox.event_position import commit_lsn_in, transaction_of
from cdc.position import (
    FailedTransaction,
    Position,
    acknowledged,
    sampled,
)
from cdc.relay.acknowledgements import delivered_before
from cdc.relay.assembler import Assembler
from cdc.relay.batching import BatchSource
from cdc.relay.checkpoint import Checkpointer
from cdc.relay.session import Session
from cdc.relay_states import State
from cdc.sinks import PositionStore, WriteInterval, remedies_of
from cdc.sources.polling.streaming.first_snapshot import publish_existing_rows
from cdc.sources.polling.streaming.missed_rows import MissedRows
from cdc.sources.polling.streaming.requeued import has_requeued, recover_requeued
from cdc.sources.polling.streaming.stream import PollStream
from cdc.sources.polling.verification.lease import PollLease, lead
from cdc.wal import pgoutput

if TYPE_CHECKING:
    from cdc.position import Position, TransactionSample
    from cdc.position.delivery_note import Delivered
    from cdc.relay.source import LiveSource
    from cdc.runtime_state import RuntimeState
    from cdc.sources.polling.queries.poll import Poll
    from cdc.sources.polling.verification.lease import PollLease
    from cdc.wal.changes import Relation
    from slots.lsn import Lsn

_SAMPLE_MS: Final = 2000
"""The minimum time between the snapshots that are saved in the position.

A position keeps only a few snapshots. They have to span the sink's lag, because the
horizon advances to a snapshot only when its events are acknowledged.
"""


class PollSession(Session):
    """Polls the outbox and publishes its events, until a shutdown or an error."""

    @property
    def place(self) -> str:
        """The relay's progress as text, such as ``event number 42``.

        Polling numbers its events in sequence. The text names the first unacknowledged
        event, and is empty until publishing starts.
        """
        return (
            ""
            if self._pipeline is None
            else f"event number {self._pipeline.confirmed:d}"
        )

    async def run(self) -> None:
        """Publish until :meth:`stop` is called or an error is raised."""
        config, sink = self._config, self._sink
        async with (
            remedies_of(sink),
            lead(config, sink.positions, self._stand_by) as lease,
        ):
            leader = (
                await publish_existing_rows(lease, sink, self._start_recovery)
                if config.first_snapshot
                else lease
            )
            self._on_state(State.STARTING, "")
            position, newest = await leader.next_position()
            await self._publish(leader, position, newest, config.polling.interval_s)

    async def _publish(
        self,
        lease: PollLease,
        position: Position,
        newest: Poll,
        interval_s: float | None,
    ) -> None:
        if await has_requeued(lease, position):
            position = await recover_requeued(
                lease, self._sink, position, self._start_recovery
            )
            self._on_state(State.STARTING, "")
        async with (
            lease.leading(self._sink),
            self._parking.for_history(lease.history),
        ):
            self._parking.check_before_writing(lease.check)
            missed = await MissedRows.resume(lease.state, position, newest)
            if position.appends_once is None:  # no relay has run with it
                self._warn_of_earlier_rows(position)
            position = self._with_sink(missed.annotate(position))
            position = await lease.write(position)
            await lease.lock.announce(self._config.destination)
            self._runtime.totals.sessions += 1
            self._runtime.losses = position.losses
            self._runtime.confirmed_lsn = position.end_lsn
            stream = PollStream(lease, position.end_lsn, newest, missed, interval_s)
            mapping = replace(self._config.mapping, epoch=position.epoch)
            relations = _Relations(mapping)
            refusals = self._parking.refusals(position.end_lsn, position)
            delivered = delivered_before(position, self._config, lease.history)
            covers = delivered.range_test()
            stream.is_delivered = lambda poll: covers(
                transaction_of(mapping.epoch, poll.first),
                transaction_of(mapping.epoch, poll.end),
            )
            assembler = Assembler(
                pgoutput.Decoder(),
                relations,
                refusals=refusals,
                delivered=delivered,
                batch_bytes=self._sink.preferred_batch_bytes,
            )
            source = BatchSource(stream, assembler, relations, self._runtime)
            checkpointer = _Checkpointer(
                lease.positions,
                position,
                source,
                self._runtime,
                delivered,
                stream=stream,
            )
            self._wanted = lease.lock.wanted
            pipeline = self._start(source, checkpointer)
            if self._is_stopping:
                return
            async with self._recording_stop(checkpointer):
                try:
                    await self._run_with_monitors(pipeline, stream.run())
                except (MappingError, RecordRefused) as exc:
                    await self._rejected(exc, pipeline.position)
                    raise

    async def _rejected(
        self, exc: MappingError | RecordRefused, position: Position
    ) -> None:
        """Handle a row that cannot become an event, or an event that the sink rejected.

        If the event is to be parked or skipped, this raises EventRefused. The relay
        then reconnects, reads the event again, and sets it aside.

        Otherwise this returns, and the relay stops. If a single event is at fault,
        advice for the operator is added to ``exc``, and the relay's stored position is
        updated to say which transaction failed.
        """
        if isinstance(exc, RecordRefused) and self._parking.learn(exc):
            raise EventRefused(str(exc)) from exc
        if exc.event_position and not isinstance(exc, ColumnMissing):
            park = self._parking.remedy(exc.event_position)
            exc.hint = "; ".join(filter(None, (exc.hint, park)))
            if exc.event_position in self._parking.log.carried:
                return  # the position has passed its transaction
            failed = FailedTransaction(
                commit_lsn_in(exc.event_position), is_decodable=True
            )
            await self._save(position.with_recovery(failed=failed))


class _Relations:
    """Holds, for each polled table, the mapper that converts its rows to events.

    Polling reads only outbox tables, so no table has to be filtered out. A mapper never
    needs updating, because a change to its table's columns ends the polling session.
    """

    def __init__(self, mapping: EventMapping) -> None:
        self._mapping = mapping
        self.mappers: dict[Relation, RowMapper | None] = {}

    async def find(self, relation: Relation, _xid: int = 0, /) -> None:
        table = TableName(relation.schema, relation.name)
        self.mappers[relation] = self._mapping.bind(relation, table)

    def is_outbox(self, relation: Relation | None) -> bool:
        return relation in self.mappers

    def expire_lookups(self) -> None:
        """Do nothing, since the cached mappers stay valid for the whole session."""


class _Checkpointer(Checkpointer):
    """Saves a polling relay's progress, so that it can resume after a restart.

    Each checkpoint includes the id and the Postgres snapshot of the latest poll.
    """

    def __init__(
        self,
        store: PositionStore,
        position: Position,
        source: LiveSource,
        runtime: RuntimeState,
        delivered: Delivered | None,
        *,
        stream: PollStream,
    ) -> None:
        super().__init__(store, position, source, runtime, delivered)
        self._stream = stream
        self._sample: TransactionSample | None = None
        stream.on_finding = self._changed.set
        stream.on_partitions = self.note_partitions

    @property
    def position(self) -> Position:
        """The relay's last checkpoint, plus the Postgres snapshot of a recent poll.

        The audit, which looks for unpublished rows, uses the snapshot to tell which
        transactions the relay has already read.
        """
        return sampled(self._stored, self._sample) if self._sample else self._stored

    def _pace(self) -> WriteInterval:
        # Storing a position advances the WAL, but not the event number.
        return replace(super()._pace(), idle_bytes=0)

    def _wait_s(self) -> float | None:
        # Store a newly detected loss of rows even while the position cannot advance
        # because an event is undelivered.
        if self._stream.missed.deleted.rows != self._stored.losses.deleted_rows:
            return self._written_at + self._pace().events_s - time.monotonic()
        return super()._wait_s()

    def _advanced(self, position: Position, end_lsn: Lsn) -> Position:
        newest, samples = self._stream.newest, position.coverage.samples
        if not samples or abs(newest.sample.at_ms - samples[-1].at_ms) >= _SAMPLE_MS:
            self.add_sample(newest.sample, {})
        self._sample = newest.sample
        position = acknowledged(sampled(position, self._sample), end_lsn)
        position = position.with_polling(poll=newest.id)
        position = self._stream.missed.annotate(position)
        self._runtime.losses = position.losses
        return position
