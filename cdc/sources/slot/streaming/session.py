"""One attempt to stream a slot: acquire the lock, verify, stream, and shut down."""

from __future__ import annotations

from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

import structlog

from cdc.errors import (
    CdcError,
    ColumnMissing,
    DecodeError,
    DecodingFailed,
    EventRefused,
    MappingError,
    RecordRefused,
    StreamingRestored,
)
from cdc.outbox import TableName
from cdc.outbox.event import commit_lsn_in
from cdc.position import FailedTransaction, ResumeFilter, SourceMismatch
from cdc.relay.acknowledgements import delivered_before
from cdc.relay.assembler import Assembler
from cdc.relay.batching import BatchSource
from cdc.relay.checkpoint import Checkpointer
from cdc.relay.leadership import PREPARED, QUERY_TIMEOUT_S, parse_stored
from cdc.relay.ownership import NameTaken, reporting_copy
from cdc.relay.session import Session
from cdc.relay_states import State
from cdc.sinks import remedies_of
from cdc.sources.slot.queries.former_tables import (
    read_former_tables,
    require_same_tables,
)
from cdc.sources.slot.queries.recent_ddl import has_passed, recently_altered
from cdc.sources.slot.streaming.backfill import Backfill
from cdc.sources.slot.streaming.publication_monitor import PublicationMonitor
from cdc.sources.slot.streaming.relations import RelationCache
from cdc.sources.slot.streaming.stream import ReplicationStream
from cdc.sources.slot.streaming.whole_transactions import Streaming, WholeTransactions
from cdc.sources.slot.verification.lease import hold_leadership
from cdc.sources.slot.verification.ownership import SlotTaken
from cdc.sources.slot.verification.requirements import require
from cdc.sources.slot.verification.state import slot_in_use
from cdc.table.catalog.server import own_walsender
from cdc.wal import in_progress, pgoutput, wal2json
from slots.catalog import advance_slot
from slots.errors import ServerUnavailable, SlotError
from slots.lsn import Lsn

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine
    from typing import Any

    from cdc.position import Position
    from cdc.relay.pipeline import Pipeline
    from cdc.relay.source import FrameStream
    from cdc.sources.slot.verification.lease import Lease
    from cdc.table.catalog.source_config import SourceInfo
    from cdc.wal.frames import Frame
    from slots.postgres import Connection

_MIN_UPDATES_PER_TIMEOUT: Final = 3
"""The minimum number of status updates per ``wal_sender_timeout``."""

_log = structlog.get_logger("cdc.relay")


class Cutoff(Protocol):
    """The point in the WAL at which the relay stops publishing."""

    async def choose(self, lease: Lease) -> None:
        """Decide at which LSN to stop; called once the relay has the leader lock."""

    def filter_for(
        self, lease: Lease, position: Position, info: SourceInfo
    ) -> ResumeFilter:
        """Return the filter that passes only the transactions before the cutoff."""


class _CheckedStream(ReplicationStream):
    """A replication stream that runs a check before it returns inserts from wal2json.

    The check is the callback ``before_rows``. It detects an outbox table that was
    replaced by a new table with the same name. pgoutput reveals such a replacement in
    the stream, but wal2json does not.
    """

    before_rows: Callable[[list[Frame]], Awaitable[None]]

    async def read(self) -> list[Frame]:
        frames = await super().read()
        if any(
            isinstance(frame, bytes) and frame.startswith(b'{"action":"I"')
            for frame in frames
        ):
            await self.before_rows(frames)
        return frames


class TakenSlotMemory:
    """Keeps this relay from taking another relay's slot while that relay restarts.

    During the restart, the slot is inactive and looks free. This relay may be unable to
    look up the slot's owner in the position store. So this object remembers, across
    reconnects, that another relay was seen using the slot.
    """

    _refusal: SlotTaken | None = None

    def check(self, lease: Lease) -> None:
        """Raise NameTaken if the slot looks free, but another relay used it earlier.

        The earlier use is forgotten in any of these cases:

        - The slot has been dropped.
        - This relay has a stored position.
        - The position store names the slot's owner, so nothing needs remembering.
        """
        if isinstance(lease.refusal, SlotTaken):
            self._refusal = None if lease.refusal.owner else lease.refusal
        elif lease.position() is not None or lease.server.slot is None:
            self._refusal = None
        elif self._refusal is not None:
            raise NameTaken(str(self._refusal), hint=self._refusal.hint)


class SlotSession(Session):
    """Publishes events from the replication slot until a stop or an error.

    If ``cutoff`` is set, only the transactions before that point in the WAL are
    published.
    """

    cutoff: Cutoff | None = None
    refusals: TakenSlotMemory | None = None
    streaming: Streaming | None = None
    stream: ReplicationStream | None = None
    _assembler: Assembler

    @property
    def place(self) -> str:
        """The current location in the WAL, for error messages."""
        if self._pipeline is None:
            return ""
        begun = self._assembler.transaction
        if begun is not None:
            return f"transaction {begun.xid} that commits at {begun.commit_lsn}"
        return f"the WAL after {self._pipeline.confirmed}"

    @property
    def trusted_position(self) -> Position | None:
        """The relay's position, if it is known to be valid on this server.

        The value is None until the relay has verified that the server's WAL continues
        the WAL that the relay read earlier. A restore or a failover can break that
        continuity.
        """
        if self._pipeline is None or not self._assembler.is_on_our_history:
            return None
        return self._pipeline.position

    @property
    def server_notice(self) -> str:
        """The server's last notice on the stream."""
        return self.stream.server_notice if self.stream else ""

    @property
    def standby_notice(self) -> str:
        """The notice in which Postgres says that replication is waiting for a standby.

        The string is empty if replication is not waiting.
        """
        return self.stream.standby_notice if self.stream else ""

    async def run(self) -> None:
        """Pipeline events until stopped, or raise the error that ends the attempt."""
        self.stream = None  # a drain runs the same session again
        async with (
            remedies_of(self._sink),
            reporting_copy(self._sink),
            hold_leadership(
                self._config, self._sink.positions, self._stand_by
            ) as lease,
        ):
            connection, source = lease.connection, self._config.source
            if self.refusals is not None:
                self.refusals.check(lease)
            position = lease.next_position()
            async with connection.within(QUERY_TIMEOUT_S):
                info = await require(connection, source)
            if position is None:
                # The slot appeared between two queries.
                raise ServerUnavailable(f"slot {info.slot.name} was just created")
            self._runtime.losses = position.losses
            if info.slot.active:
                raise slot_in_use(info.slot)
            backfill = Backfill(self._config, self._sink, self._start_recovery)
            leader = await backfill.run(lease, info)
            self._on_state(State.STARTING, "")
            position = leader.next_position() or position
            # Open the sink before the slot. If the broker is unavailable, the slot is
            # never acquired, and another relay can take the lock during the backoff.
            async with (
                lease.leading(self._sink),
                self._parking.for_history(lease.history),
            ):
                await self._stream(leader, position, info)

    async def _stream(self, lease: Lease, position: Position, info: SourceInfo) -> None:
        config, source = self._config, self._config.source
        if self.cutoff is not None:
            await self.cutoff.choose(lease)
        former = await read_former_tables(lease.connection, config, position)
        options = (
            pgoutput.options(source.publication)
            if source.uses_publication
            else former.wal2json_options(info)
        )
        replication = await lease.hand_over()
        stream_class = ReplicationStream if source.uses_publication else _CheckedStream
        async with (
            stream_class(
                replication,
                publication=source.publication if source.uses_publication else None,
                status_interval_s=self._status_interval_s(info),
                sender_timeout_s=info.wal_sender_timeout_s,
            ) as stream,
            AsyncExitStack() as cleanup,
        ):
            frames: FrameStream = stream
            if isinstance(stream, _CheckedStream):
                stream.before_rows = partial(
                    require_same_tables, lease.connection, source, info
                )
            elif self.streaming is not None and self.streaming.is_on:
                options |= in_progress.OPTIONS
                frames = whole = WholeTransactions(
                    stream,
                    lease.connection,
                    self.streaming,
                    self._runtime,
                    is_needed=lambda table: (
                        relations.is_outbox(table)
                        or TableName(table.schema, table.name) in former.left
                    ),
                    recently_altered=partial(
                        recently_altered, lease.connection, source, info
                    ),
                )
                cleanup.callback(whole.close)
            self._parking.check_before_writing(lease.check)
            async with replication.within(QUERY_TIMEOUT_S):
                walsender = await own_walsender(replication)
                await stream.start(source.slot, options, at=lease.start)
            lease.lock.follow(stream.check_held)
            position = await lease.begin(self._with_sink(position), info.tables)
            if lease.stored is not None and lease.stored.term == PREPARED:
                self._warn_of_earlier_rows(parse_stored(lease.stored))
            self.stream = stream
            self._runtime.totals.sessions += 1
            self._runtime.confirmed_lsn = lease.start
            relations = RelationCache(
                replace(config.mapping, epoch=position.epoch),
                info,
                lease.connection,
                lambda table: monitor.check(lease.connection, table),
                former.replaced,
            )
            plugin = pgoutput if source.uses_publication else wal2json
            delivered = delivered_before(position, config, lease.history)
            assembler = self._assembler = Assembler(
                plugin.Decoder(info.base_types),
                relations,
                lease.resume_filter(info.tables.values())
                if self.cutoff is None
                else self.cutoff.filter_for(lease, position, info),
                refusals=self._parking.refusals(lease.start, position),
                delivered=delivered,
                batch_bytes=self._sink.preferred_batch_bytes,
                on_foreign_insert=former.check_insert if former.left else None,
            )
            batches = BatchSource(frames, assembler, relations, self._runtime)
            checkpointer = Checkpointer(
                lease.positions, position, batches, self._runtime, delivered
            )
            if lease.is_server_new:
                assembler.when_verified(checkpointer.schedule_proof)
            monitor = PublicationMonitor(
                config.target,
                source,
                info,
                checkpointer,
                interval_s=config.status_interval_s,
                after_check=self._restore_streaming,
            )
            self._wanted = monitor.wanted
            pipeline = self._start(batches, checkpointer)
            if not self._is_stopping:
                async with self._recording_stop(checkpointer):
                    await self._carry(lease, pipeline, monitor.poll(stream, walsender))

    async def _restore_streaming(self, connection: Connection) -> None:
        """End the session if in-progress streaming is off for a job that is over.

        A reconnect inside a transaction, or while events wait, could repeat events.
        """
        streaming = self.streaming
        if (
            streaming is not None
            and streaming.off_for is not None
            and await has_passed(
                connection, self._config.source.slot, streaming.off_for
            )
            and self._assembler.transaction is None
            and not self._sink.troubles
        ):
            streaming.is_on, streaming.off_for = True, None
            raise StreamingRestored

    async def _carry(
        self, lease: Lease, pipeline: Pipeline, polling: Coroutine[Any, Any, None]
    ) -> None:
        """Run the relay, and save the details of a failure that will need recovery.

        For example, the LSN of an undeliverable transaction is saved so that an
        operator can skip the transaction. ``polling`` runs alongside the relay, and
        watches for changes to the publication.
        """
        try:
            await self._run_with_monitors(pipeline, polling)
        except (DecodeError, DecodingFailed, MappingError, RecordRefused) as exc:
            if isinstance(exc, RecordRefused) and self._parking.learn(exc):
                raise EventRefused(str(exc)) from exc
            if isinstance(exc, DecodingFailed):
                await _advance_slot(lease, pipeline.confirmed)
            await self._name_transaction(exc, lease, pipeline)
            raise
        except SourceMismatch as exc:
            if not exc.is_same_history:
                # Only the stream shows this mismatch; store it for the next start.
                doubted = pipeline.position.with_recovery(doubt=str(exc))
                await self._save(lease.unverified(doubted))
            raise exc.at(pipeline.position) from exc

    async def _name_transaction(
        self, exc: CdcError, lease: Lease, pipeline: Pipeline
    ) -> None:
        """Add a hint on how to skip the event or transaction that caused an error.

        The failed transaction's commit LSN is saved with the position, so that
        `cdc adopt` skips exactly that transaction.
        """
        begun = self._assembler.transaction
        commit_lsn = None if begun is None else begun.commit_lsn
        if isinstance(exc, RecordRefused):
            commit_lsn = (
                commit_lsn_in(exc.event_position) if exc.event_position else None
            )
        if commit_lsn is None or isinstance(exc, ColumnMissing):
            return
        if isinstance(exc, DecodingFailed):
            exc.commit_lsn = commit_lsn
        is_decodable = isinstance(exc, MappingError | RecordRefused)
        if not is_decodable and (
            pipeline.unacknowledged or self._assembler.transactions
        ):
            # Skipping it advances the slot, which would skip unacknowledged events too.
            exc.hint = f"{exc.hint}; earlier events are not acknowledged yet"
            return
        adopt = (
            f"to skip the transaction that commits at {commit_lsn}, with all of its"
            f" events: cdc adopt --accept-gap {Lsn(commit_lsn + 1)}"
        )
        park = self._parking.remedy(exc.event_position)
        if exc.event_position in self._parking.log.carried:
            exc.hint = "; ".join(filter(None, (exc.hint, park)))
            return  # the slot has passed its transaction
        exc.hint = "; ".join(filter(None, (exc.hint, park, adopt)))
        failed = FailedTransaction(commit_lsn, is_decodable)
        position = self.trusted_position or lease.unverified(pipeline.position)
        await self._save(position.with_recovery(failed=failed))

    def _status_interval_s(self, info: SourceInfo) -> float:
        interval_s, timeout_s = (
            self._config.status_interval_s,
            info.wal_sender_timeout_s,
        )
        return (
            min(interval_s, timeout_s / _MIN_UPDATES_PER_TIMEOUT)
            if timeout_s
            else interval_s
        )


async def _advance_slot(lease: Lease, confirmed: Lsn) -> None:
    """Advance the slot to the acknowledged LSN after a decoding error.

    The server fails at the same transaction on every retry. The stream is gone and
    cannot confirm the earlier events, which would otherwise be resent each time.
    """
    try:
        # Reuse the connection: with several hosts, a new one may reach another server.
        await advance_slot(lease.connection, lease.config.source.slot, confirmed)
    except SlotError as exc:
        _log.warning("slot_advance_failed", reason=str(exc))
