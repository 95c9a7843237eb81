"""Each cause of WAL retention is reported with its risk and remedy."""

from dataclasses import replace
from typing import Any

import pytest

from slots.state import (
    Blocker,
    Cause,
    Limits,
    Reading,
    Slot,
    Trend,
    WalStatus,
    Written,
    causes,
    describe_risk,
    diagnose,
)
from slots.state.alarm_rules import DISK_HINT
from slots.state.causes import absent_standbys, all_causes, describe_blocker
from slots.state.slot import Checkpoint
from tests.unit.slots.readings import BEGIN, at, behind, idle, reading, slot
from walferry_base.lsn import Lsn
from walferry_base.units import GB, MB

OLD = Blocker(
    xid=7,
    age_transactions=9,
    pid=3,
    database="crm",
    user="joe",
    application="batch",
    address="10.0.0.9",
    state="idle in transaction",
    open_s=3600.0,
    query_s=60.0,
)
PREPARED = Blocker(
    xid=8,
    age_transactions=8,
    gid="gid-1",
    database="crm",
    user="joe",
    state="prepared",
    open_s=9.0,
)


def only(one: Slot, look: Reading | None = None, trend: Trend | None = None) -> Cause:
    (cause,) = causes(look or reading(one), one, trend or Trend())
    assert cause.remedy
    return cause


def test_nothing_is_reported_for_a_healthy_slot() -> None:
    assert causes(reading(slot()), slot(), Trend()) == ()


def test_lost_slot_reports_reason_and_time() -> None:
    one = idle(
        wal_status=WalStatus.LOST,
        invalidation_reason="wal_removed",
        inactive_since=at(0),
        catalog_xmin_age=20_000_000,
    )

    cause = only(one)

    assert cause.who == "lost"
    assert "wal_removed" in cause.text
    assert "2026-12-01 12:00:00 UTC" in cause.text
    assert "20M transactions) no longer holds back VACUUM" in cause.text
    assert "slots drop a" in cause.remedy
    bare = only(replace(one, inactive_since=None, catalog_xmin_age=None))
    assert "since" not in bare.text


def test_inactive_slot_reports_time_and_pending_wal() -> None:
    one = replace(behind(5 * MB), active=False, inactive_since=at(-90))

    cause = only(one, trend=Trend(inactive_s=90))

    assert cause.who == "inactive"
    assert cause.held_bytes == 5 * MB
    assert "since 2026-12-01 11:58:30 UTC (1 min 30 s)" in cause.text
    assert cause.remedy.endswith(", which discards the pending changes")


def test_inactive_time_is_reported_as_unknown_on_older_servers() -> None:
    cause = only(idle(slot_type="physical", plugin=None))

    assert "Postgres 17 and later report since when" in cause.text
    assert "standby" in cause.remedy
    assert "pending changes" not in cause.remedy


def test_inactive_synced_slot_on_a_standby_is_not_reported() -> None:
    one = idle(synced=True)

    assert causes(reading(one, is_in_recovery=True), one, Trend()) == ()


def test_lagging_consumer_is_reported() -> None:
    one = behind(30 * MB, active_address="10.1.1.1", active_reply_at=at(-12))

    cause = only(one, trend=Trend(stuck_s=400))

    assert cause.who == "consumer"
    assert cause.held_bytes == 30 * MB
    for known in ("pid 42", "reader", "10.1.1.1", "6 min 40 s", "12 s ago"):
        assert known in cause.text
    assert "nothing for" not in only(behind(30 * MB)).text


def test_lag_below_one_megabyte_is_ignored() -> None:
    one = behind(1000)

    assert causes(reading(one), one, Trend()) == ()


def failover(**changes: object) -> Slot:
    return replace(behind(30 * MB), failover=True, **changes)  # type: ignore[arg-type]


def standby(**changes: object) -> Slot:
    physical = {"slot_type": "physical", "plugin": None, "database": None}
    return slot("standby_1", **(physical | changes))


@pytest.mark.parametrize(
    ("others", "said"),
    [
        ((), "slot standby_1 does not exist"),
        ((standby(wal_status=WalStatus.LOST),), "slot standby_1 is lost"),
        ((standby(active=False),), "slot standby_1 is inactive"),
        (
            (standby(active=False, inactive_since=at(0)),),
            "inactive since 2026-12-01 12:00:00 UTC",
        ),
        (
            (standby(restart_lsn=Lsn(BEGIN - 100 * MB)),),
            "slot standby_1 is 100 MB behind",
        ),
    ],
)
def test_standby_that_blocks_failover_slots_is_reported(
    others: tuple[Slot, ...], said: str
) -> None:
    one = failover()
    well = [replace(standby(), name=f"standby_{number}") for number in (2, 3)]
    awaited = ("standby_2", "standby_1", "standby_3")
    look = reading(one, *others, *well, synchronized_standby_slots=awaited)

    cause = only(one, look)

    assert cause.who == "standby"
    assert said in cause.text
    assert cause.remedy.endswith(
        "ALTER SYSTEM SET synchronized_standby_slots = 'standby_2, standby_3';"
        " then, separately: SELECT pg_reload_conf();"
    )


def test_only_failover_slots_wait_for_an_unavailable_standby() -> None:
    away = standby(active=False)
    well = replace(away, name="standby_2", active=True)
    awaited = ("standby_1", "standby_2")
    look = reading(failover(), away, well, synchronized_standby_slots=awaited)

    assert absent_standbys(look, failover()) == {"standby_1": "is inactive"}
    assert absent_standbys(look, slot()) == {}


def test_remedy_edits_synchronized_standby_slots_before_dropping_the_slot() -> None:
    one = replace(standby(active=False), confirmed_flush_lsn=None)

    cause = only(one, reading(one, synchronized_standby_slots=("standby_1", "two")))

    assert "receive nothing meanwhile" in cause.text
    first, _, then = cause.remedy.partition(
        "; then, separately: SELECT pg_reload_conf(); then "
    )
    assert first.endswith("ALTER SYSTEM SET synchronized_standby_slots = 'two'")
    assert then.startswith("`slots drop standby_1`")


@pytest.mark.parametrize(
    ("one", "wanted"),
    [
        (failover(), ("standby_1",)),
        (failover(), ()),
        (behind(30 * MB), ("standby_1",)),
        (failover(), None),
    ],
)
def test_healthy_standby_is_not_blamed(
    one: Slot, wanted: tuple[str, ...] | None
) -> None:
    look = reading(one, standby(), synchronized_standby_slots=wanted)

    assert only(one, look).who == "consumer"


def held_by(held: Slot, *blockers: Blocker) -> Reading:
    """Return a reading that shows these transactions to precede the retained WAL."""
    checkpoint = Checkpoint(Lsn(BEGIN - 20 * MB), next_xid=50)
    return replace(reading(held, blockers=blockers), checkpoint=checkpoint)


def test_write_transaction_is_reported_with_all_details() -> None:
    one = behind(0, 20 * MB)

    cause = only(one, held_by(one, OLD))

    assert cause.who == "transaction"
    assert cause.held_bytes == 20 * MB
    for known in (
        "pid 3",
        "xid 7",
        "database crm",
        "user joe",
        "application batch",
        "from 10.0.0.9",
        "idle in transaction",
        "open for 1 h",
        "latest query 1 min ago",
    ):
        assert known in cause.text
    assert "pg_terminate_backend(3)" in cause.remedy


def test_prepared_transaction_is_reported_with_its_remedy() -> None:
    one = behind(0, 20 * MB)

    cause = only(one, held_by(one, PREPARED))

    assert cause.who == "prepared_transaction"
    assert "'gid-1'" in cause.text
    assert "ROLLBACK PREPARED 'gid-1' in database crm" in cause.remedy


def test_only_the_three_oldest_transactions_are_listed() -> None:
    one = behind(0, 20 * MB)
    young = replace(OLD, xid=99, open_s=0.2)
    hidden = Blocker(xid=5, age_transactions=20)
    look = held_by(one, young, hidden, OLD, PREPARED, OLD)

    found = causes(look, one, Trend())

    assert [cause.held_bytes for cause in found] == [20 * MB, None, None]
    assert "transaction 5" in found[0].text
    assert "xid 99" not in "".join(cause.text for cause in found)


def test_recent_transactions_are_listed_if_nothing_else_explains_retained_wal() -> None:
    young = replace(OLD, open_s=0.2)
    one, little = behind(0, 20 * MB), behind(0, 900)

    _, possible = causes(reading(one, blockers=(young,)), one, Trend())
    assert (possible.who, possible.held_bytes) == ("transaction", None)
    assert "pg_terminate_backend" not in possible.remedy
    assert causes(reading(little, blockers=(young,)), little, Trend()) == ()


def test_wal_retained_by_an_ended_transaction_is_attributed_to_it() -> None:
    one = behind(0, 20 * MB)

    assert only(one).who == "ended_transaction"
    assert causes(reading(behind(0, 900)), behind(0, 900), Trend()) == ()


def test_slot_being_created_lists_its_blockers() -> None:
    one = slot(confirmed_flush_lsn=None)

    found = causes(reading(one, blockers=(OLD,)), one, Trend())

    assert [cause.who for cause in found] == ["creation", "transaction"]


@pytest.mark.parametrize("blocker", [OLD, PREPARED])
def test_transaction_is_not_the_main_cause_beside_a_larger_lag(
    blocker: Blocker,
) -> None:
    lagging = behind(15 * MB, 5 * MB)

    *_, cause = causes(held_by(lagging, blocker), lagging, Trend())

    assert f"xid {blocker.xid}" in cause.text
    assert cause.held_bytes is None
    assert "pg_terminate_backend" not in cause.remedy


def test_transaction_is_charged_only_with_the_wal_since_it_began() -> None:
    held = behind(0, 100 * MB)
    written = (
        Written(at(-4000), Lsn(BEGIN - 64 * MB)),
        Written(at(-3000), Lsn(BEGIN - 48 * MB)),
    )

    cause = only(held, replace(reading(held, blockers=(OLD,)), written=written))

    assert cause.held_bytes == 64 * MB


def test_creation_does_not_blame_normal_traffic() -> None:
    new = slot(confirmed_flush_lsn=None)
    young = replace(OLD, open_s=0.2)

    assert only(new, reading(new, blockers=(young,))).who == "creation"


@pytest.mark.parametrize(
    ("local", "remedy"),
    [
        (behind(0, 20 * MB), "backend_xid"),
        (behind(20 * MB, active=False, synced=True), "`slots why a` on the primary"),
        (slot(confirmed_flush_lsn=None), "pg_log_standby_snapshot"),
    ],
)
def test_standby_refers_to_the_primary(local: Slot, remedy: str) -> None:
    assert remedy in only(local, reading(local, is_in_recovery=True)).remedy


@pytest.mark.parametrize("trend", [Trend(stuck_s=400), Trend(reads_in_batches=True)])
def test_slot_whose_consumer_comes_and_goes_is_not_to_be_dropped(trend: Trend) -> None:
    cause = only(behind(20 * MB, active=False), trend=trend)

    assert cause.who == "consumer"
    assert "slots drop" not in cause.remedy


@pytest.mark.parametrize(
    ("old", "blockers", "named"),
    [
        (slot(catalog_xmin_age=9), (), "decoding"),
        (standby(xmin_age=9), (), "backend_xmin"),
        (standby(xmin_age=9), (OLD,), "pid 3"),
        (standby(xmin_age=9, active=False), (), "reconnects"),
        (standby(xmin_age=1, catalog_xmin_age=9), (), "`slots list` on the standby"),
    ],
)
def test_xmin_alarm_is_explained(
    old: Slot, blockers: tuple[Blocker, ...], named: str
) -> None:
    look = reading(old, blockers=blockers)

    *others, cause = all_causes(
        diagnose(look, old, Trend(), Limits.of({"xmin_age": "8"}))
    )

    assert cause.who == "xmin"
    assert named in cause.text + cause.remedy
    assert [*all_causes(diagnose(look, old, Trend(), Limits()))] == others


def test_slot_that_a_job_may_read_is_to_be_watched_first() -> None:
    assert "`slots watch a`" in only(idle(), trend=Trend(inactive_s=3)).remedy
    assert "`slots watch a`" in only(idle(), trend=Trend(inactive_s=90)).remedy


def test_transaction_with_a_few_bytes_is_omitted_beside_a_large_lag() -> None:
    lagging = behind(40 * MB, 56)

    assert only(lagging, reading(lagging, blockers=(OLD,))).who == "consumer"


def test_unused_slot_does_not_deny_the_wal_limit() -> None:
    unused = standby(restart_lsn=None, safe_wal_bytes=None, active=False)

    assert LIMIT not in describe_risk(
        diagnose(reading(unused), unused, Trend(), Limits())
    )


def test_hidden_session_is_reported_by_xid() -> None:
    assert describe_blocker(Blocker(xid=5, age_transactions=1)) == "transaction 5"


HELD = "100 MB of WAL retained"
LIMIT = "max_slot_wal_keep_size"
UNLIMITED = f"there is no limit ({LIMIT} is -1)"
SOON = "exhausted in 15 min"
GROWING = Trend(growth_bytes_s=1.0 * MB, is_settled=True)


@pytest.mark.parametrize(
    ("one", "trend", "limits", "said"),
    [
        (
            behind(100 * MB),
            GROWING,
            Limits(),
            f"{HELD}, growing by 1 MB/s; 900 MB left of {LIMIT} (10% used), {SOON}",
        ),
        (
            behind(100 * MB),
            Trend(),
            Limits(),
            f"{HELD}; 900 MB left of {LIMIT} (10% used)",
        ),
        (
            replace(behind(100 * MB), safe_wal_bytes=None),
            Trend(),
            Limits(),
            f"{HELD}; {UNLIMITED}: it can fill the disk; {DISK_HINT}",
        ),
        (
            replace(behind(256 * MB), safe_wal_bytes=None),
            Trend(),
            Limits(disk=1 * GB),
            "256 MB of WAL retained; 768 MB left of the disk limit (25% used)",
        ),
        (
            replace(behind(100 * MB), wal_status=WalStatus.UNRESERVED),
            Trend(),
            Limits(),
            (
                f"{HELD}; {LIMIT} is exhausted: the next checkpoint removes the WAL; to"
                f" prevent that, if the disk has room: ALTER SYSTEM SET {LIMIT} ="
                " '1GB'; then, separately: SELECT pg_reload_conf();"
            ),
        ),
        (
            replace(behind(2 * GB), safe_wal_bytes=None),
            Trend(),
            Limits(disk=1 * GB),
            "2 GB of WAL retained; the disk limit is exhausted",
        ),
        (
            slot(wal_status=WalStatus.LOST),
            Trend(),
            Limits(),
            "the slot is invalidated, retains no WAL and cannot be resumed",
        ),
    ],
)
def test_risk_describes_retained_wal_and_budget(
    one: Slot, trend: Trend, limits: Limits, said: str
) -> None:
    assert describe_risk(diagnose(reading(one), one, trend, limits)) == said


def test_risk_uses_free_disk_space_without_a_limit() -> None:
    one = replace(behind(100 * MB), safe_wal_bytes=None)
    look = reading(one, free_disk_bytes=900 * MB)

    growing = describe_risk(diagnose(look, one, GROWING, Limits()))

    assert growing.endswith(f"{UNLIMITED}, and its disk has 900 MB left, {SOON}")


def test_lagging_consumer_reports_oldest_unconfirmed_time() -> None:
    one = behind(30 * MB)
    written = (Written(at(-900), Lsn(BEGIN - 40 * MB)), Written(at(-360), Lsn(BEGIN)))
    look = replace(reading(one), written=written)

    text = only(one, look, Trend(stuck_s=1)).text

    assert "written since 2026-12-01 11:54:00 UTC (6 min)" in text
    assert look.unconfirmed_since(slot()) is None
    assert look.unconfirmed_since(slot(wal_status=WalStatus.LOST)) is None


def test_heartbeat_is_suggested_only_for_logical_slots_not_read_by_walferry() -> None:
    assert "heartbeat" in only(behind(30 * MB)).remedy
    assert "heartbeat" not in only(behind(30 * MB, slot_type="physical")).remedy
    assert "/readyz" in only(behind(30 * MB, is_walferry=True)).remedy


@pytest.mark.parametrize(
    ("standby_is", "wait", "still_s", "is_named"),
    [
        ({"active": False}, None, 0.0, True),
        ({"restart_lsn": Lsn(BEGIN - 100)}, "WaitForStandbyConfirmation", 1.0, True),
        ({"restart_lsn": Lsn(BEGIN - 100)}, "WaitForStandbyConfirmation", 0.0, False),
        ({"restart_lsn": Lsn(BEGIN - 100)}, "WalSenderMain", 1.0, False),
    ],
)
def test_standby_that_blocks_a_single_event_is_reported(
    standby_is: dict[str, Any],
    wait: str | None,
    still_s: float,
    is_named: bool,  # noqa: FBT001 - a table's column
) -> None:
    one = behind(100, failover=True, active_wait=wait)
    others = standby(**standby_is)
    look = reading(one, others, synchronized_standby_slots=("standby_1",))

    found = causes(look, one, Trend(still_s=still_s))

    assert [cause.who for cause in found] == ["standby"] * is_named
