"""Explains why a slot retains WAL, what is at risk, and how to fix it.

Retained WAL has two parts. Lag is WAL that the consumer has not confirmed. The
transaction gap is confirmed WAL that is retained for a write transaction anywhere in
the cluster, including a prepared one. Such a transaction holds restart_lsn at its start
until it has ended, a running-xacts record has followed, and the consumer has confirmed
past that record. Read-only transactions retain no WAL.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from slots.state.alarm_rules import DISK_HINT, inactivity, loss, raise_wal_limit_sql
from slots.state.limits import (
    MB,
    show_bytes,
    show_count,
    show_moment,
    show_rate,
    show_seconds,
    show_share,
)
from slots.state.slot import WalStatus
from slots.state.trend import DISK
from slots.text import alter_system, sql_literal

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from slots.state.alarm_rules import Diagnosis
    from slots.state.slot import Blocker, Reading, Slot
    from slots.state.trend import Trend

_SHORT_S: Final = 1.0
"""Younger transactions are normal traffic and will end before anyone investigates."""

_SHOWN: Final = 3
_NO_LIMIT: Final = "there is no limit (max_slot_wal_keep_size is -1)"
_FOR_STANDBYS: Final = "WaitForStandbyConfirmation"
"""The wait event of a walsender that must wait for a standby to receive the WAL."""

_HEARTBEAT: Final = (
    "; if only other tables are written to, it has nothing to confirm and needs a"
    " heartbeat, a periodic write to a captured table (Debezium: heartbeat.interval.ms"
    " with heartbeat.action.query)"
)
_MIN_REPORTED_BYTES: Final = 1 * MB


@dataclass(frozen=True, slots=True)
class Cause:
    """One reason why a slot retains WAL.

    Attributes:
        who: a machine-readable category: ``consumer``, ``inactive``, ``transaction``,
            ``prepared_transaction``, ``ended_transaction``, ``standby``, ``creation``
            or ``lost``.
        held_bytes: the amount of WAL that it accounts for, if known.
        text: the description, with all known details.
        remedy: what the operator should do.

    """

    who: str
    held_bytes: int | None
    text: str
    remedy: str


def causes(reading: Reading, slot: Slot, trend: Trend) -> tuple[Cause, ...]:
    """Return why a slot retains WAL; empty if the amount is insignificant."""
    if slot.is_lost:
        return (_lost(slot),)
    if slot.is_being_created:
        return (_creation(slot), *_blocking(reading, None))
    return (*_of_lag(reading, slot, trend), *_of_gap(reading, slot))


def describe_risk(found: Diagnosis) -> str:
    """Describe the retained WAL, the remaining budget and how long that will last."""
    if found.slot.is_lost:
        return "the slot is invalidated, retains no WAL and cannot be resumed"
    held = f"{show_bytes(found.retained_bytes)} of WAL retained"
    if found.trend.growth_bytes_s is not None:
        held += f", growing by {show_rate(max(0.0, found.trend.growth_bytes_s))}"
    left, seconds = found.budget, found.time_to_loss_s
    if left is None:
        return f"{held}; {_NO_LIMIT}: it can fill the disk; {DISK_HINT}"
    end = "" if seconds is None else f", exhausted in {show_seconds(seconds)}"
    safe = show_bytes(left.safe_bytes)
    if left.source == DISK:
        return f"{held}; {_NO_LIMIT}, and its disk has {safe} left{end}"
    if found.slot.wal_status is WalStatus.UNRESERVED or left.safe_bytes <= 0:
        used_up = f"{held}; {left.source} is exhausted"
        if found.slot.safe_wal_bytes is None:
            return used_up  # the user's own limit, which the server does not enforce
        return (
            f"{used_up}: the next checkpoint removes the WAL; to prevent that, if the"
            f" disk has room: {raise_wal_limit_sql(found.retained_bytes or 0)}"
        )
    return f"{held}; {safe} left of {left.source} ({show_share(left.share)} used){end}"


def describe_blocker(blocker: Blocker) -> str:
    """Describe a transaction, its session and its age, as far as they are known."""
    if blocker.gid is not None:
        subject = f"prepared transaction {blocker.gid!r} (xid {blocker.xid})"
    elif blocker.pid is not None:
        subject = f"pid {blocker.pid} (xid {blocker.xid})"
    else:
        subject = f"transaction {blocker.xid}"
    open_s, query_s = blocker.open_s, blocker.query_s
    known = (
        subject,
        blocker.database and f"database {blocker.database}",
        blocker.user and f"user {blocker.user}",
        blocker.application and f"application {blocker.application}",
        blocker.address and f"from {blocker.address}",
        blocker.gid is None and blocker.state,
        open_s is not None and f"open for {show_seconds(open_s)}",
        query_s is not None and f"latest query {show_seconds(query_s)} ago",
    )
    return ", ".join(one for one in known if one)


def describe_consumer(slot: Slot) -> str:
    """Describe the session that streams from a slot, as far as it is known."""
    known = (
        f"pid {slot.active_pid}",
        slot.active_application and f"application {slot.active_application}",
        slot.active_user and f"user {slot.active_user}",
        slot.active_address and f"from {slot.active_address}",
    )
    return ", ".join(one for one in known if one)


def standby_problem(reading: Reading, name: str) -> str | None:
    """Return why a standby's slot blocks failover slots; None if it does not.

    ``name`` is a slot that is listed in synchronized_standby_slots.
    """
    standby = reading.slot(name)
    if standby is None:
        return "does not exist"
    if standby.is_lost:
        return "is lost"
    return None if standby.active else "is inactive"


def _of_lag(reading: Reading, slot: Slot, trend: Trend) -> Iterator[Cause]:
    lag = reading.lag_bytes(slot) or 0
    if reading.lacks_consumer(slot):
        text, remedy = inactivity(slot, trend)
        if slot.name in (reading.server.synchronized_standby_slots or ()):
            # Dropping the standby's slot does not stop failover slots waiting for it.
            text += ", and consumers of failover slots receive nothing meanwhile"
            gone = (
                f"if it is decommissioned, first {_without(reading, [slot.name])} then"
            )
            remedy = remedy.replace("if it is decommissioned,", gone)
        text += f"; {show_bytes(lag)} of WAL pending"
        if lag and slot.relay_pid is None:
            remedy += ", which discards the pending changes"
        yield Cause("inactive", lag, text, remedy)
    if not slot.active or not lag:
        return
    if late := _late_standbys(reading, slot, is_moving=not trend.still_s):
        yield Cause("standby", lag, *waits_for_standbys(reading, late))
        return
    if lag >= _MIN_REPORTED_BYTES:
        yield _slow_consumer(reading, slot, trend, lag)


def absent_standbys(reading: Reading, slot: Slot) -> dict[str, str]:
    """Map each unavailable standby that a slot waits for to the reason."""
    awaited = reading.server.synchronized_standby_slots if slot.failover else None
    problems = {name: standby_problem(reading, name) for name in awaited or ()}
    return {name: problem for name, problem in problems.items() if problem}


def waits_for_standbys(reading: Reading, late: Mapping[str, str]) -> tuple[str, str]:
    """Return the text and remedy for a slot that is blocked by standbys."""
    problems = "; ".join(f"slot {name} {problem}" for name, problem in late.items())
    text = (
        "its consumer receives changes only after the standbys in"
        f" synchronized_standby_slots have them: {problems}"
    )
    remedy = (
        "start that standby; or stop waiting for it, at the risk that a failover loses"
        f" changes that the consumer has seen: {_without(reading, late)}"
    )
    return text, remedy


def _without(reading: Reading, late: Collection[str]) -> str:
    """Return the SQL that removes these slots from synchronized_standby_slots."""
    awaited = reading.server.synchronized_standby_slots or ()
    left = ", ".join(name for name in awaited if name not in late)
    return alter_system("synchronized_standby_slots", sql_literal(left))


def _slow_consumer(reading: Reading, slot: Slot, trend: Trend, lag: int) -> Cause:
    now = reading.server.at
    text = f"its consumer ({describe_consumer(slot)}) is {show_bytes(lag)} behind"
    if since := reading.unconfirmed_since(slot):
        text += " and has not confirmed any WAL written since"
        text += f" {show_moment(since)} ({show_seconds((now - since).total_seconds())})"
    elif trend.stuck_s:
        text += f" and has confirmed nothing for {show_seconds(trend.stuck_s)}"
    if slot.active_reply_at is not None:
        age_s = (now - slot.active_reply_at).total_seconds()
        text += f"; it last reported {show_seconds(max(0.0, age_s))} ago"
    if slot.is_walferry:
        remedy = (
            "find out what the relay is waiting for: `cdc status`, its log, /readyz and"
            " /status"
        )
    else:
        remedy = "check the consumer's log, and whether its destination accepts"
        remedy += " writes" + _HEARTBEAT * slot.is_logical
    return Cause("consumer", lag, text, remedy)


def _late_standbys(reading: Reading, slot: Slot, *, is_moving: bool) -> dict[str, str]:
    """Map each standby that delays a failover slot to the reason."""
    late = {}
    # Even a healthy standby is often briefly behind.
    is_held = slot.active_wait == _FOR_STANDBYS and not is_moving
    for name in (
        reading.server.synchronized_standby_slots or () if slot.failover else ()
    ):
        standby, problem = reading.slot(name), standby_problem(reading, name)
        behind = reading.retained_bytes(standby) or 0 if standby else 0
        if problem is None and behind >= (1 if is_held else _MIN_REPORTED_BYTES):
            problem = f"is {show_bytes(behind)} behind"
        elif standby and not standby.is_lost and standby.inactive_since:
            problem = f"{problem} since {show_moment(standby.inactive_since)}"
        if problem:
            late[name] = problem
    return late


def _of_gap(reading: Reading, slot: Slot) -> Iterator[Cause]:
    gap = reading.gap_bytes(slot)
    if not gap:
        return
    blocking = tuple(_blocking(reading, gap))
    yield from blocking
    if not blocking and gap >= _MIN_REPORTED_BYTES:
        yield Cause(
            "ended_transaction",
            gap,
            f"{show_bytes(gap)} of WAL is retained for a write transaction that has"
            " ended",
            "it is released once the consumer confirms past the next running-xacts"
            " record: within seconds if it is connected, otherwise never",
        )


def _blocking(reading: Reading, gap: int | None) -> Iterator[Cause]:
    """Yield a cause for each of the oldest open write transactions.

    A transaction counts as old if the role may not see when it began.
    """
    old = [
        one for one in reading.blockers if one.open_s is None or one.open_s >= _SHORT_S
    ]
    if not old and (gap or 0) >= _MIN_REPORTED_BYTES:
        old = list(reading.blockers)
    for number, blocker in enumerate(old[:_SHOWN]):
        gid = blocker.gid
        if gid is None:
            who = "transaction"
            remedy = "have its application end it, or SELECT"
            remedy += f" pg_terminate_backend({blocker.pid});"
        else:
            who = "prepared_transaction"
            name = sql_literal(gid)
            remedy = f"COMMIT PREPARED {name} or ROLLBACK PREPARED {name} in"
            remedy += f" database {blocker.database}"
        text = f"open write transaction: {describe_blocker(blocker)}"
        yield Cause(who, gap if number == 0 else None, text, remedy)


def _creation(slot: Slot) -> Cause:
    return Cause(
        "creation",
        None,
        f"it is still being created (by {describe_consumer(slot)}), which waits for all"
        " write transactions that were already open",
        "end those transactions, or cancel the creation; prepared transactions never"
        " time out",
    )


def _lost(slot: Slot) -> Cause:
    text, remedy = loss(slot)
    if slot.inactive_since is not None:
        text += f"; inactive since {show_moment(slot.inactive_since)}"
    if slot.catalog_xmin_age:
        text += f"; its catalog_xmin ({show_count(slot.catalog_xmin_age)} transactions)"
        text += " no longer holds back VACUUM"
    return Cause("lost", None, text, remedy)
