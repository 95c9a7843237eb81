"""Takes the server as it is, or gives up what lies in a gap, at an operator's word.

Either is one command that has to be typed each time; no setting does it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from cdc.errors import OperatorNeeded, RequirementMissing
from cdc.position import MismatchCause, SourceMismatch, history_end, interrupted, verify
from cdc.position.publication_changes import whole_until
from cdc.position.resume import after_lossy_failover
from cdc.relay.leadership import UnreadablePosition
from cdc.sources.slot.history_check import check_history, find_mismatch
from cdc.sources.slot.lease import lead
from cdc.sources.slot.requirements import require_tables
from slots.catalog import advance_slot, create_slot, drop_slot, has_failover_slots
from slots.lsn import Lsn

if TYPE_CHECKING:
    from cdc.position import FailedTransaction, Position
    from cdc.relay.leadership import RelayConfig
    from cdc.sinks import PositionStore
    from cdc.sources.slot.lease import Lease

_SLOT_TIMEOUT_S: Final = 60.0


async def adopt(
    config: RelayConfig, positions: PositionStore, *, accept_gap: Lsn | None
) -> list[str]:
    """Make the stored position agree with the server; say what was done.

    Args:
        config: of the relay.
        positions: entered and left here.
        accept_gap: None takes another cluster or history as it is, and raises the
            epoch. On the same history it is the position that the relay's message
            names: where streaming goes on, or where it left off when the slot is gone
            and has to be made again. The place of a transaction that the relay has
            stopped at gives up that one. Any other position ahead of the slot gives up
            what commits before it.

    Raises:
        OperatorNeeded: it is not what the situation asks for; the hint has the command.
        RequirementMissing: nothing is stored, or there is no slot to go on with.
        SlotBusy: a relay of this name runs.

    """
    async with lead(config, positions) as lease:
        try:
            known = lease.position()
        except UnreadablePosition as exc:
            if accept_gap is not None:
                raise
            position = _new_epoch(lease, term=exc.term, epoch=exc.epoch)
            done = [f"the stored position is discarded: {exc}", *_begun(position)]
        else:
            if known is None:
                raise RequirementMissing(
                    f"no position is stored for relay {config.name}: there is nothing"
                    " to adopt",
                    hint="`cdc run` begins where its slot is",
                )
            # What is committed while a table is outside of its publication cannot be
            # adopted.
            await require_tables(lease.connection, config.source)
            found = await _mismatch(lease, known)
            if accept_gap is None:
                position, done = _other_server(lease, known, found)
            else:
                position, done = await _gap(lease, known, found, accept_gap)
        await lease.write(position.with_recovery(recovered=()))
        return done


async def _mismatch(lease: Lease, known: Position) -> SourceMismatch | None:
    """Return what is wrong: a slot that is not ours may be on a server that is not.

    A restored backup that has been written on looks like one whose slot was dropped.
    """
    try:
        verify(known, lease.server)
    except SourceMismatch as exc:
        why = exc.is_same_history and await find_mismatch(lease.connection, known)
        if not why:
            return exc
        return SourceMismatch(
            why,
            cause=MismatchCause.DOUBT,
            position=known,
            goes_on_at=exc.goes_on_at,
        )
    return None


def _other_server(
    lease: Lease, known: Position, found: SourceMismatch | None
) -> tuple[Position, list[str]]:
    """Begin a new epoch on a history that is not the one stored."""
    if found is None:
        raise OperatorNeeded(
            f"server and stored position agree ({known.end_lsn}): nothing to adopt",
            hint="to skip everything that commits before a later LSN:"
            " cdc adopt --accept-gap LSN",
        )
    if found.is_same_history:
        raise found
    if _has_shared_history(lease, known, found):
        position = after_lossy_failover(known, lease.server)
        switch = f"{position.epoch_starts[-1]} on timeline {position.identity.timeline}"
        return position, [
            f"epoch {known.epoch} ended with timeline {known.identity.timeline}",
            f"epoch {position.epoch} begins at {switch}",
            "events that the old primary committed after that remain at the broker",
        ]
    position = _new_epoch(lease, term=known.term, epoch=known.epoch)
    cluster = known.identity.system_id
    ended = f"epoch {known.epoch} ended at {known.end_lsn} on cluster {cluster}"
    return position, [ended, *_begun(position)]


def _has_shared_history(lease: Lease, known: Position, found: SourceMismatch) -> bool:
    """Tell whether this is a promoted standby whose slot has all that is unsent."""
    server = lease.server
    return (
        found.cause is MismatchCause.TIMELINE
        and known.identity.timeline in server.switches
        and server.slot_at is not None
        and server.slot_at <= history_end(known, server)
    )


def _new_epoch(lease: Lease, *, term: int, epoch: int) -> Position:
    """Return the position of a relay that takes this server as it is."""
    source, slot = lease.config.source, lease.server.slot
    if slot is None or slot.is_lost:
        raise RequirementMissing(
            f"slot {source.slot} is missing or invalidated",
            hint=f"create it, then adopt: slots create {source.slot} --plugin"
            f" {source.plugin} --yes",
        )
    return replace(lease.first_position(), term=term + 1, epoch=epoch + 1)


def _begun(position: Position) -> list[str]:
    now = (
        f"cluster {position.identity.system_id}, timeline {position.identity.timeline}"
    )
    return [
        f"epoch {position.epoch} begins at {position.end_lsn} on {now}",
        "rows committed before that are not in the stream: cdc replay --since TIME",
    ]


async def _gap(
    lease: Lease, known: Position, found: SourceMismatch | None, lsn: Lsn
) -> tuple[Position, list[str]]:
    """Go on behind a gap on the same history."""
    if found is not None and not found.is_same_history:
        raise found
    if found is None:
        is_written = lsn <= lease.server.wal_position
        named = _named(lease.resumed(known), lsn) if is_written else None
        if named is not None:
            return named
        lsn = _behind(known.recovery.failed, lsn)
    # Asked before anything is changed: it may fail.
    position, doubt = await check_history(lease, known)
    if doubt:
        # Nobody can tell whether it is our history: its horizon is not to be used.
        position = lease.resumed(known.with_coverage(horizon=None, samples=()))
    begins, how = await _move_slot(lease, known, lsn)
    position = replace(position, end_lsn=begins).with_recovery(
        given_up=begins, failed=None, unfinished=None
    )
    return interrupted(position), [how, *_given_up(known, found, begins)]


def _given_up(known: Position, found: SourceMismatch | None, begins: Lsn) -> list[str]:
    """Say what will not be published."""
    lines = []
    if found is not None and found.cause is MismatchCause.PUBLICATION:
        lines = [
            f"rows that the publication omitted since {whole_until(known)} are skipped"
        ]
    if begins > known.end_lsn or not lines:
        window = f"after {known.end_lsn} and before {begins}"
        lines.append(f"events committed {window} are skipped")
    return lines


def _named(position: Position, lsn: Lsn) -> tuple[Position, list[str]] | None:
    """Accept what the relay has named, if a position is of that; the slot stays."""
    outage = position.recovery.outage
    if outage is not None and lsn == outage.until_lsn:
        return position.with_recovery(outage=None), [f"accepted: {outage.text}"]
    commit_lsn = _commit_named(position, lsn)
    if commit_lsn is None:
        return None
    transaction = f"the transaction that commits at {commit_lsn}"
    if commit_lsn in position.recovery.skipped:
        return position, [f"{transaction} is already skipped: nothing to do"]
    ahead = [one for one in position.recovery.skipped if one >= position.end_lsn]
    position = position.with_recovery(failed=None, skipped=(*ahead, commit_lsn))
    return interrupted(position), [f"{transaction} is skipped, and nothing else"]


def _commit_named(position: Position, lsn: Lsn) -> Lsn | None:
    """Return where the one transaction commits that a position is of, if it is of one.

    The relay may have named another one since: a command that it has printed gives up
    what it was printed for, however late and however often it is typed.
    """
    failed = position.recovery.failed
    if failed is not None and _behind(failed, lsn) == failed.commit_lsn + 1:
        return failed.commit_lsn if failed.is_decodable else None
    if lsn in position.recovery.skipped:
        return lsn
    # Records begin at even positions: one byte further is only where we have named the
    # transaction that commits there.
    is_ours = lsn % 2 == 1 and lsn > position.end_lsn
    return Lsn(lsn - 1) if is_ours else None


def _behind(failed: FailedTransaction | None, lsn: Lsn) -> Lsn:
    """Return a position behind the transaction that it names, or as it is."""
    is_its_place = failed is not None and lsn == failed.commit_lsn
    return Lsn(lsn + 1) if is_its_place else lsn


async def _move_slot(lease: Lease, known: Position, lsn: Lsn) -> tuple[Lsn, str]:
    """Make a new slot, or advance the one there is; return where it begins, and how."""
    source, server, connection = lease.config.source, lease.server, lease.connection
    await lease.confirm()
    if server.slot_at is None:
        _expect(lsn, known.end_lsn, "this relay left the slot")
        if server.slot is not None:
            await drop_slot(connection, source.slot)
        begins = await create_slot(
            connection,
            source.slot,
            plugin=source.plugin,
            failover=has_failover_slots(connection),
            timeout_s=_SLOT_TIMEOUT_S,
        )
        return begins, f"new slot {source.slot} created at {begins}"
    if lsn < server.slot_at:
        _expect(lsn, server.slot_at, f"slot {source.slot} is")
    if lsn > server.wal_position:
        raise OperatorNeeded(
            f"{lsn} is beyond the end of the WAL, {server.wal_position}",
            hint="use an LSN that the server has reached",
        )
    begins = max(server.slot_at, await advance_slot(connection, source.slot, lsn))
    return begins, f"slot {source.slot} resumes at {begins}"


def _expect(lsn: Lsn, right: Lsn, what: str) -> None:
    if lsn != right:
        raise OperatorNeeded(
            f"{what} at {right}, not at {lsn}",
            hint=f"if that is the gap you mean: cdc adopt --accept-gap {right}",
        )
