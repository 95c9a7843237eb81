"""Every kind of problem is found, with its level, figures and remedy."""

from dataclasses import replace
from typing import Any

import pytest

from slots.state import (
    Blocker,
    Finding,
    Kind,
    Level,
    Limits,
    Reading,
    Slot,
    Threshold,
    Trend,
    WalStatus,
    belongs_to_relay,
    diagnose,
    most_urgent,
    server_health,
)
from slots.state.alarm_rules import forecast_note
from slots.state.wal_limit import higher_limit
from tests.unit.slots.readings import BEGIN, at, behind, idle, reading, seen, slot
from walferry_base.lsn import Lsn
from walferry_base.units import GB, MB

GROWING = Trend(growth_bytes_s=1 * MB, is_settled=True)


def found(
    one: Slot,
    trend: Trend = Trend(),  # noqa: B008 - frozen
    limits: Limits = Limits(),  # noqa: B008 - frozen
    look: Reading | None = None,
    was: dict[Kind, Level] | None = None,
) -> dict[Kind, Finding]:
    findings = diagnose(look or reading(one), one, trend, limits, was or {}).findings
    for one_finding in findings:
        assert one_finding.remedy
        assert "\n" not in one_finding.text
    return {finding.kind: finding for finding in findings}


def test_remedy_targets_the_transaction_that_retains_the_wal() -> None:
    assert "its consumer" in found(behind(900 * MB))[Kind.BUDGET].remedy
    remedy = found(behind(0, 900 * MB))[Kind.BUDGET].remedy
    assert "its consumer" not in remedy
    assert "whether a transaction retains the WAL" in remedy


@pytest.mark.parametrize(
    ("is_standby", "failover"), [(True, True), (True, False), (False, True)]
)
def test_relay_on_a_demoted_primary_is_reported(
    *, is_standby: bool, failover: bool
) -> None:
    """A slot that was created on a standby has no failover flag."""
    one = slot(active=True, is_walferry=True, failover=failover)

    findings = found(one, look=reading(one, is_in_recovery=is_standby))

    assert (Kind.RETAINED in findings) is (is_standby and failover)


def test_copy_that_a_standby_begins_to_synchronize_is_not_reported() -> None:
    """Postgres's own worker holds the copy until it has caught up."""
    copy = slot(active=True, is_walferry=True, failover=True, synced=True)

    assert found(copy, look=reading(copy, is_in_recovery=True)) == {}


def test_healthy_slot_has_no_findings() -> None:
    assert found(slot()) == {}
    assert diagnose(reading(slot()), slot(), Trend(), Limits()).level is Level.OK


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"wal_status": WalStatus.LOST}, "wal_removed: it needed more WAL"),
        (
            {"wal_status": WalStatus.LOST, "invalidation_reason": "idle_timeout"},
            "idle_timeout: it was inactive",
        ),
        ({"conflicting": True}, "rows_removed: rows it needed"),
        ({"invalidation_reason": "brand_new"}, "brand_new: see the server log"),
    ],
)
def test_lost_slot_has_a_single_critical_finding(
    changes: dict[str, Any], said: str
) -> None:
    one = idle(**changes, catalog_xmin_age=10**9)

    findings = found(one, Trend(inactive_s=10**6))

    assert list(findings) == [Kind.LOST]
    assert findings[Kind.LOST].level is Level.CRITICAL
    assert said in findings[Kind.LOST].text
    assert str(one.confirmed_flush_lsn) in findings[Kind.LOST].text


@pytest.mark.parametrize("is_standby", [True, False])
def test_relays_lost_slot_is_dropped_only_on_a_standby(*, is_standby: bool) -> None:
    one = replace(idle(conflicting=True), is_walferry=True)

    remedy = found(one, look=reading(one, is_in_recovery=is_standby))[Kind.LOST].remedy

    assert (f"slots drop {one.name}" in remedy) is is_standby
    assert "max_slot_wal_keep_size" not in remedy


def test_lost_slot_that_never_confirmed_is_reported_as_such() -> None:
    one = slot(wal_status=WalStatus.LOST, confirmed_flush_lsn=None)

    assert "confirmed nothing" in found(one)[Kind.LOST].text


def test_unreserved_slot_can_still_be_saved() -> None:
    one = replace(behind(900 * MB), wal_status=WalStatus.UNRESERVED)

    assert found(one)[Kind.UNRESERVED].level is Level.CRITICAL
    assert "catch up" in found(one)[Kind.UNRESERVED].remedy


@pytest.mark.parametrize(
    ("retained", "size"), [(0, "1GB"), (512 * MB, "1GB"), (6 * GB + 1, "13GB")]
)
def test_suggested_limit_leaves_headroom(retained: int, size: str) -> None:
    assert f"max_slot_wal_keep_size = '{size}';" in higher_limit(
        retained, None, can_alter_system=True
    )


def test_slot_ahead_of_primarys_wal_is_critical() -> None:
    one = behind(-30 * MB)

    assert found(one)[Kind.AHEAD].level is Level.CRITICAL
    assert str(one.confirmed_flush_lsn) in found(one)[Kind.AHEAD].text


def test_lag_and_retained_wal_use_their_thresholds() -> None:
    one = replace(behind(6 * GB), safe_wal_bytes=None)
    limits = Limits(retained=Threshold(1 * GB))

    findings = found(one, limits=limits)

    assert findings[Kind.LAG].level is Level.CRITICAL
    assert findings[Kind.RETAINED].level is Level.WARNING


def test_raised_lag_alarm_stays_while_the_lag_is_just_below_its_threshold() -> None:
    one = slot(
        confirmed_flush_lsn=Lsn(BEGIN - round(0.95 * GB)),
        restart_lsn=Lsn(BEGIN - round(0.95 * GB)),
        safe_wal_bytes=None,
    )
    look = reading(one)

    assert Kind.LAG not in found(one, look=look)
    assert Kind.LAG in found(one, look=look, was={Kind.LAG: Level.WARNING})


@pytest.mark.parametrize(
    ("lag", "level"), [(400, None), (500, Level.WARNING), (850, Level.CRITICAL)]
)
def test_used_share_of_the_wal_budget_is_compared_with_its_threshold(
    lag: int, level: Level | None
) -> None:
    one = behind(lag * MB)

    finding = found(one).get(Kind.BUDGET)

    assert (finding.level if finding else None) is level


def test_time_to_loss_follows_the_growth_rate() -> None:
    one = behind(100 * MB)

    finding = found(one, GROWING)[Kind.TIME_TO_LOSS]

    assert finding.level is Level.CRITICAL
    assert "15 min" in finding.text
    assert "1 MB/s" in finding.text
    assert Kind.TIME_TO_LOSS not in found(one)


@pytest.mark.parametrize("is_still", [False, True])
def test_batch_job_that_uses_little_of_the_budget_raises_no_alarm(is_still) -> None:
    assert found(behind(0, 10 * MB), replace(GROWING, is_still=is_still)) == {}


@pytest.mark.parametrize(
    ("names", "is_matched"),
    [
        ("", False),
        ("*", True),
        ('"*"', True),
        ("one, *", True),
        ("ANY 1 (*)", True),
        ('first 2(one,"Walferry Shop")', True),
        ("2 (one, two)", False),
        ('walferry, shop, "a,*"', False),
    ],
)
def test_relay_that_can_be_a_synchronous_standby_raises_an_alarm(names, is_matched):
    def kinds(one, **server):
        look = reading(one, synchronous_standby_names=names, **server)
        return set(found(one, look=look))

    relay = slot(active_application="walferry shop", is_walferry=True)

    assert kinds(relay) == ({Kind.SYNCHRONOUS_STANDBY} if is_matched else set())
    assert kinds(relay, is_in_recovery=True) == kinds(slot()) == set()


def test_slot_that_nears_the_configured_disk_size_is_critical() -> None:
    one = replace(behind(900 * MB), safe_wal_bytes=None)

    finding = found(one, GROWING, Limits(disk=1 * GB))[Kind.BUDGET]

    assert finding.level is Level.CRITICAL
    assert "the disk limit" in finding.text


OLD = Blocker(xid=7, age_transactions=9, pid=3, open_s=3600.0)


def test_wal_retained_by_an_open_transaction_and_its_age_are_reported() -> None:
    one = slot(
        confirmed_flush_lsn=Lsn(BEGIN),
        restart_lsn=Lsn(BEGIN - 5 * GB),
        safe_wal_bytes=None,
    )

    findings = found(one, look=reading(one, blockers=(OLD,)))

    assert findings[Kind.TRANSACTION_GAP].level is Level.WARNING
    assert findings[Kind.TRANSACTION_AGE].level is Level.WARNING
    assert "1 h" in findings[Kind.TRANSACTION_AGE].text


def test_old_transaction_affects_only_slots_that_it_blocks() -> None:
    made, being_made = slot(), slot(confirmed_flush_lsn=None, restart_lsn=Lsn(BEGIN))

    assert found(made, look=reading(made, blockers=(OLD,))) == {}
    assert Kind.TRANSACTION_AGE in found(
        being_made, look=reading(being_made, blockers=(OLD,))
    )
    hidden = replace(OLD, open_s=None)
    assert found(being_made, look=reading(being_made, blockers=(hidden,))) == {}


@pytest.mark.parametrize(
    ("seconds", "level"),
    [(299, None), (300, Level.WARNING), (1800, Level.CRITICAL), (None, Level.WARNING)],
)
def test_inactive_slot_level_depends_on_duration(
    seconds: float | None, level: Level | None
) -> None:
    finding = found(idle(), Trend(inactive_s=seconds)).get(Kind.INACTIVE)

    assert (finding.level if finding else None) is level


def test_inactivity_is_ignored_when_its_threshold_is_off() -> None:
    limits = Limits(inactive=Threshold())

    assert found(idle(), Trend(), limits) == {}
    assert found(idle(), Trend(inactive_s=10**6), limits) == {}


def test_synced_slot_on_standby_needs_no_consumer() -> None:
    one = idle(synced=True, inactive_since=at(-9999))
    look = reading(one, is_in_recovery=True)

    assert found(one, Trend(inactive_s=9999), look=look) == {}
    assert Kind.INACTIVE in found(one, Trend(inactive_s=9999))


def test_consumer_without_progress_is_reported() -> None:
    one = behind(20 * MB)

    assert found(one, Trend(stuck_s=301.0))[Kind.NO_PROGRESS].level is Level.WARNING


@pytest.mark.parametrize(
    ("changes", "level", "rows"),
    [
        ({"catalog_xmin_age": 9_999_999}, None, ""),
        ({"catalog_xmin_age": 10_000_000}, Level.WARNING, "catalog rows"),
        (
            {"catalog_xmin_age": None, "xmin_age": 100_000_000},
            Level.CRITICAL,
            "dead rows",
        ),
        ({"catalog_xmin_age": None}, None, ""),
    ],
)
def test_old_xmin_is_reported(
    changes: dict[str, Any], level: Level | None, rows: str
) -> None:
    finding = found(slot(**changes)).get(Kind.XMIN_AGE)

    assert (finding.level if finding else None) is level
    assert rows in (finding.text if finding else "")


def test_missing_wal_limit_warns_unless_disabled() -> None:
    look = reading(slot(), max_slot_wal_keep_bytes=None)

    (finding,) = server_health(look, Limits())

    assert finding.kind is Kind.NO_WAL_LIMIT
    assert finding.level is Level.WARNING
    assert server_health(look, Limits(no_wal_limit=False)) == ()
    assert server_health(reading(max_slot_wal_keep_bytes=None), Limits()) == ()


@pytest.mark.parametrize(
    ("used", "level"), [(7, None), (8, Level.WARNING), (10, Level.CRITICAL)]
)
def test_slot_count_near_its_limit_is_reported(used: int, level: Level | None) -> None:
    look = reading(*(slot(f"s{number}") for number in range(used)))

    findings = server_health(look, Limits())

    assert [one.level for one in findings] == ([level] if level else [])
    assert server_health(reading(max_replication_slots=0), Limits()) == ()


def test_most_urgent_slot_is_the_worst_that_can_be_saved() -> None:
    limits = Limits()
    well = diagnose(reading(slot()), slot(), Trend(), limits)
    lost = idle("lost", wal_status=WalStatus.LOST)
    late, later = behind(900 * MB), behind(950 * MB)
    gone = diagnose(reading(lost), lost, Trend(), limits)
    slow = diagnose(reading(late), late, Trend(), limits)
    soon = diagnose(reading(late), late, GROWING, limits)
    large = diagnose(reading(later), later, Trend(), limits)

    assert most_urgent([well, gone]) is gone
    assert most_urgent([well, gone, slow]) is slow
    assert most_urgent([well, slow, large]) is large
    assert most_urgent([soon, large]) is soon


def test_remedy_for_relay_slot_uses_cdc_commands() -> None:
    ours = idle(is_walferry=True, confirmed_flush_lsn=Lsn(BEGIN + 1))
    findings = found(ours, limits=Limits())

    assert "`cdc check`" in findings[Kind.AHEAD].remedy
    assert "`cdc run`" in findings[Kind.INACTIVE].remedy
    lost = idle(wal_status=WalStatus.LOST)
    assert "for a walferry relay" in found(lost)[Kind.LOST].remedy
    elsewhere = replace(lost, plugin="test_decoding")
    assert "walferry" not in found(elsewhere)[Kind.LOST].remedy


@pytest.mark.parametrize(
    ("one", "expected"),
    [
        (slot(active_application="walferry shop.orders"), True),
        (slot(active_application="walferry slots"), False),
        (slot("walferry", active_application="debezium"), False),
        (idle("walferry"), True),
        (idle("known"), True),
        (idle("a"), False),
        (idle("walferry", slot_type="physical"), False),
    ],
)
def test_relay_slot_is_recognized_by_consumer_or_name(
    one: Slot,
    expected: bool,  # noqa: FBT001 - a table's column
) -> None:
    assert belongs_to_relay(one, ["known"]) is expected


def test_provisional_forecast_is_shown_without_an_alarm() -> None:
    passing = Trend(growth_bytes_s=1 * MB, is_still=True)
    one = behind(100 * MB)

    assert diagnose(reading(one), one, passing, Limits()).time_to_loss_s == 900
    assert Kind.TIME_TO_LOSS not in found(one, passing)
    assert Kind.TIME_TO_LOSS in found(one, GROWING)


def test_full_disk_remedy_does_not_suggest_raising_a_limit() -> None:
    one = replace(behind(100 * MB), safe_wal_bytes=None)
    look = reading(one, free_disk_bytes=0, max_slot_wal_keep_bytes=None)

    assert "free up disk space" in found(one, look=look)[Kind.BUDGET].remedy
    remedies = [each.remedy for each in server_health(look, Limits())]
    assert not any("SLOTS_DISK" in remedy for remedy in remedies)


def test_temporary_slot_in_the_last_free_place_raises_no_alarm() -> None:
    def kinds(**changes: Any) -> list[Kind]:
        look = reading(slot(), slot("b", **changes), max_replication_slots=2)
        return [finding.kind for finding in server_health(look, Limits())]

    assert (kinds(temporary=True), kinds()) == ([], [Kind.SLOT_COUNT])


@pytest.mark.parametrize(("completed", "pages"), [(0, False), (1, True)])
def test_consumer_of_whole_segments_is_stuck_only_behind_a_completed_one(
    completed: int, *, pages: bool
) -> None:
    """For an hour, the server fills most of a segment of 1 GB."""
    restart_lsn = Lsn(BEGIN - completed * GB)
    readings = [
        reading(
            slot(
                slot_type="physical",
                confirmed_flush_lsn=None,
                restart_lsn=restart_lsn,
                safe_wal_bytes=4 * GB - (20 + minute * 15) * MB,
            ),
            seconds=minute * 60,
            wal=BEGIN + (20 + minute * 15) * MB,
            wal_segment_bytes=GB,
        )
        for minute in range(60)
    ]

    alarms = {alarm.kind for alarm in seen(*readings).alarms}

    assert Kind.NO_PROGRESS in alarms if pages else not alarms


@pytest.mark.parametrize(
    ("changes", "advice"),
    [
        ({"is_walferry": True}, "cdc status"),
        ({"relay_pid": 7, "active": False}, "cdc status"),
        ({}, "unblock"),
        ({"active": False}, "resume"),
    ],
)
def test_only_an_absent_consumer_is_to_be_resumed(changes: Any, advice: str) -> None:
    one = behind(900 * MB, wal_status=WalStatus.UNRESERVED, **changes)

    findings = found(one, GROWING)

    for kind in (Kind.UNRESERVED, Kind.BUDGET, Kind.TIME_TO_LOSS):
        assert advice in findings[kind].remedy
        assert ("resume" in findings[kind].remedy) == (advice == "resume")


@pytest.mark.parametrize(
    ("lag", "trend", "reason"),
    [
        (50 * MB, GROWING, "10%"),
        (200 * MB, replace(GROWING, is_settled=False, is_still=True), "a minute"),
        (200 * MB, GROWING, ""),
        (200 * MB, Trend(), ""),
    ],
)
def test_short_forecast_without_an_alarm_is_explained(
    lag: int, trend: Trend, reason: str
) -> None:
    one = behind(lag)

    note = forecast_note(diagnose(reading(one), one, trend, Limits()), Limits())

    assert reason in note if reason else not note
