"""Builds synthetic readings for the unit tests."""

from datetime import UTC, datetime, timedelta
from typing import Any

from slots.alarm_tracker import Alarms
from slots.state import Blocker, History, Limits, Reading, Server, Slot, WalStatus
from slots.watch import View
from walferry_base.lsn import Lsn
from walferry_base.units import GB, MB

START = datetime(2026, 12, 1, 12, 0, tzinfo=UTC)
BEGIN = 100 * GB


def at(seconds: float) -> datetime:
    """Return the time this many seconds after the start."""
    return START + timedelta(seconds=seconds)


def server(seconds: float = 0.0, *, wal: int | None = BEGIN, **changes: Any) -> Server:
    """Return a Postgres 18 server that retains up to 1000 MB per slot."""
    facts: dict[str, Any] = {
        "at": at(seconds),
        "started_at": START - timedelta(days=1),
        "version": 180006,
        "database": "postgres",
        "role": "ops",
        "is_in_recovery": False,
        "wal_position": None if wal is None else Lsn(wal),
        "wal_level": "logical",
        "max_replication_slots": 10,
        "max_slot_wal_keep_bytes": 1000 * MB,
        "max_wal_bytes": 1024 * MB,
        "idle_replication_slot_timeout_s": 0,
        "synchronized_standby_slots": (),
        "sees_sessions": True,
    }
    return Server(**(facts | changes))


def slot(name: str = "a", **changes: Any) -> Slot:
    """Return an active logical slot that retains no WAL."""
    facts: dict[str, Any] = {
        "slot_type": "logical",
        "plugin": "pgoutput",
        "database": "shop",
        "active": True,
        "active_pid": 42,
        "active_application": "reader",
        "restart_lsn": Lsn(BEGIN),
        "confirmed_flush_lsn": Lsn(BEGIN),
        "wal_status": WalStatus.RESERVED,
        "safe_wal_bytes": 1000 * MB,
        "catalog_xmin_age": 5,
    }
    return Slot(name=name, **(facts | changes))


def idle(name: str = "a", **changes: Any) -> Slot:
    """Return an inactive slot."""
    nobody = {"active": False, "active_pid": None, "active_application": None}
    return slot(name, **(nobody | changes))


def behind(lag: int, gap: int = 0, **changes: Any) -> Slot:
    """Return a slot whose consumer lags behind a server at LSN ``BEGIN``."""
    return slot(
        confirmed_flush_lsn=Lsn(BEGIN - lag),
        restart_lsn=Lsn(BEGIN - lag - gap),
        safe_wal_bytes=1000 * MB - lag - gap,
        **changes,
    )


def reading(
    *slots: Slot,
    seconds: float = 0.0,
    wal: int | None = BEGIN,
    blockers: tuple[Blocker, ...] = (),
    **changes: Any,
) -> Reading:
    """Return a reading of these slots."""
    return Reading(
        server=server(seconds, wal=wal, **changes),
        slots=slots,
        blockers=blockers,
        blocker_count=len(blockers),
    )


def seen(*readings: Reading, limits: Limits | None = None) -> View:
    """Return what a watch shows after these readings."""
    history, alarms = History(), Alarms(limits or Limits())
    for one in readings:
        alarms.observe(one, history)
    return View(reading=readings[-1], history=history, alarms=alarms.up)
