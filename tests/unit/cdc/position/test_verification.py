"""Each mismatch between server and position is reported with its remedies."""

from dataclasses import replace
from typing import Any

import pytest

from cdc.app.mismatch_report import screen
from cdc.errors import ExitCode, exit_code
from cdc.position import (
    LastTransaction,
    MismatchCause,
    Overlap,
    Position,
    Publication,
    ServerState,
    SlotGone,
    SourceMismatch,
    TransactionSample,
    Unfinished,
    first_position,
    history_end,
    on_own_timeline,
    resumed,
    verify,
    verify_publication,
    waits_for_promotion,
)
from cdc.position.verification import OlderTimeline, refuse_older_timeline
from slots.state import Slot, WalStatus
from tests.unit.cdc.relay.parts import stored_position
from walferry_base.lsn import Lsn

LAST_TRANSACTION = LastTransaction(Lsn(900), 77, 1_700_000_000_000_000, "e-1")
FINGERPRINT = {"publication walferry": "1:2", "table public.outbox": "3:4"}


def position(**changes: Any) -> Position:
    return stored_position(
        1000,
        **{
            "last_transaction": LAST_TRANSACTION,
            "fingerprint": FINGERPRINT,
            "stored_at_ms": 1_700_000_000_000,
        }
        | changes,
    )


def publication(**changes: str) -> Publication:
    parts = {**FINGERPRINT, "table public.outbox": "3:4"} | changes
    return Publication(parts=parts, tables={"public.outbox": ["table public.outbox"]})


CHANGED = publication(**{"table public.outbox": "5:6"})


def slot(at: int | None, **changes: Any) -> Slot:
    confirmed = None if at is None else Lsn(at)
    return Slot(
        name="walferry", slot_type="logical", confirmed_flush_lsn=confirmed, **changes
    )


def seen(**changes: Any) -> ServerState:
    facts: dict[str, Any] = {
        "system_id": "1",
        "timeline": 1,
        "wal_position": Lsn(5000),
        "database": "db",
        "slot": slot(1000),
        "publication": publication(),
    }
    return ServerState(**facts | changes)


def goes_on(stored: Position, found: ServerState) -> Position:
    return resumed(stored, found, slot="new", plugin="wal2json")


def changed(stored: Position, found: Publication) -> SourceMismatch:
    with pytest.raises(SourceMismatch) as refused:
        verify_publication(stored, found, resumes_at=Lsn(1000))
    return refused.value


def disagreement(stored: Position, found: ServerState) -> SourceMismatch:
    with pytest.raises(SourceMismatch) as refused:
        verify(stored, found)
    assert exit_code(refused.value, has_streamed=False) is ExitCode.OPERATOR
    return refused.value


def test_unchanged_server_passes() -> None:
    verify(position(), seen())
    verify(position(), seen(slot=slot(10)))  # the slot has moved back
    verify(position(), seen(slot=slot(None)))
    verify(
        position(), seen(publication=Publication())
    )  # this plugin uses no publication


@pytest.mark.parametrize(
    ("changes", "cause", "words"),
    [
        ({"slot": None}, MismatchCause.DROPPED, "no longer exists"),
        (
            {"slot": slot(1000, wal_status=WalStatus.LOST), "wal_limit_mb": 0},
            MismatchCause.INVALIDATED,
            "raise max_slot_wal_keep_size to at least 1MB",
        ),
        (
            {
                "slot": slot(
                    1000, wal_status=WalStatus.LOST, invalidation_reason="idle_timeout"
                )
            },
            MismatchCause.INVALIDATED,
            r"\(idle_timeout\)",
        ),
        ({"slot": slot(1001)}, MismatchCause.MOVED, "recreated"),
        ({"slot_recreated": "the evidence"}, MismatchCause.DOUBT, "the evidence"),
        ({"system_id": "2"}, MismatchCause.CLUSTER, "belongs to cluster 2"),
        ({"database": "other"}, MismatchCause.DATABASE, "not other"),
        ({"wal_position": Lsn(999)}, MismatchCause.BEHIND, "WAL ends at 0/3E7"),
        ({"timeline": 2}, MismatchCause.TIMELINE, "does not descend from"),
        (
            {"timeline": 2, "switches": {1: Lsn(899)}},
            MismatchCause.TIMELINE,
            "lacks events that consumers have seen",
        ),
        (
            {"publication": CHANGED},
            MismatchCause.PUBLICATION,
            "table public.outbox: changed",
        ),
    ],
)
def test_each_verification_failure_has_a_cause_and_a_remedy(
    changes: dict[str, Any], cause: MismatchCause, words: str
) -> None:
    found = disagreement(position(), seen(**changes))
    assert found.cause is cause
    with pytest.raises(SourceMismatch, match=words):
        raise found
    is_loss = cause in (MismatchCause.DROPPED, MismatchCause.INVALIDATED)
    assert isinstance(found, SlotGone if is_loss else SourceMismatch)
    assert found.hint


def test_position_past_the_timeline_switch_passes_if_no_event_was_lost() -> None:
    promoted = seen(timeline=2, switches={1: Lsn(950)}, slot=slot(940))
    verify(position(), promoted)
    assert history_end(position(), promoted) == Lsn(950)
    moved = seen(timeline=2, switches={1: Lsn(950)}, slot=slot(960))
    assert disagreement(position(), moved).cause is MismatchCause.MOVED


def test_slot_missing_after_a_promotion_names_the_promotion() -> None:
    promoted = seen(timeline=2, switches={1: Lsn(950)}, slot=None)
    found = disagreement(position(), promoted)
    assert found.cause is MismatchCause.DROPPED
    assert "(a standby without it was promoted, to timeline 2)" in str(found)
    assert "promoted" not in str(disagreement(position(), seen(slot=None)))


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"wal_position": Lsn(999)}, "WAL up to"),
        ({"slot": None}, "no slot walferry"),
        ({"slot": slot(9, synced=True)}, "cannot be read"),
    ],
)
def test_relay_waits_for_promotion_of_a_standby_that_cannot_be_verified_yet(
    changes: dict[str, Any], said: str
) -> None:
    assert said in waits_for_promotion(position(), seen(is_standby=True, **changes))
    # After promotion it is verified, and so is a standby of another cluster.
    assert waits_for_promotion(position(), seen(**changes)) == ""
    foreign = seen(is_standby=True, system_id="2", **changes)
    assert waits_for_promotion(position(), foreign) == ""


def test_a_standby_with_a_slot_of_its_own_is_not_waited_for() -> None:
    assert waits_for_promotion(position(), seen(is_standby=True)) == ""


def test_any_timeline_switch_is_accepted_before_the_first_event() -> None:
    verify(
        position(last_transaction=None),
        seen(timeline=3, switches={1: Lsn(5)}, slot=slot(5)),
    )


def test_unfinished_resnapshot_or_suspected_restore_prevents_startup() -> None:
    begun = Unfinished(run_id="r1", bounds={}, began_at_ms=1)
    found = disagreement(position(unfinished=begun), seen(slot=None))
    assert found.cause is MismatchCause.UNFINISHED
    assert found.hint == "cdc recover"
    doubted = disagreement(position(doubt="a volume was put back"), seen())
    assert doubted.cause is MismatchCause.DOUBT
    assert not doubted.is_same_history


def test_promotion_discards_xid_samples_after_the_timeline_switch() -> None:
    samples = (
        TransactionSample(10, 12, Lsn(800), 1),
        TransactionSample(20, 22, Lsn(990), 2),
    )
    stored = position(samples=samples, horizon=20)
    promoted = seen(timeline=2, switches={1: Lsn(950)})
    after = goes_on(stored, promoted)
    assert (after.identity.timeline, after.term, after.end_lsn) == (2, 2, Lsn(950))
    assert (after.coverage.samples, after.coverage.horizon) == (samples[:1], 10)
    assert goes_on(position(samples=samples[1:]), promoted).coverage.horizon is None

    same = goes_on(stored, seen())
    assert (same.coverage.samples, same.coverage.horizon, same.end_lsn) == (
        samples,
        20,
        Lsn(1000),
    )
    assert (same.identity.slot, same.identity.plugin) == ("new", "wal2json")


def test_failover_cancels_a_request_to_skip_a_commit_that_it_has_lost() -> None:
    """An operator had skipped the commits at LSNs 940 and 980; the WAL forks at 950.

    On the new primary, another transaction may commit at 980, with the same xid.
    """
    stored = position(
        skipped=(Lsn(940), Lsn(980)), overlap=Overlap("700:710:", Lsn(990))
    )

    after = goes_on(stored, seen(timeline=2, switches={1: Lsn(950)}))

    assert after.recovery.skipped == (Lsn(940),)
    assert after.recovery.overlap == Overlap("700:710:", Lsn(950))
    for same in (seen(), seen(timeline=2)):  # its switch point is unknown
        assert goes_on(stored, same).recovery.skipped == stored.recovery.skipped


def test_promotion_without_a_restart_updates_the_stored_timeline() -> None:
    """As long as the postmaster has not restarted."""
    stored, promoted = position(server_started_us=7), seen(timeline=2, started_us=7)

    assert on_own_timeline(stored, promoted).identity.timeline == 2
    assert on_own_timeline(stored, seen(timeline=2, started_us=8)) == stored
    assert on_own_timeline(position(), seen(timeline=2)) == position()


def test_promotion_does_not_mark_unacknowledged_events_as_published() -> None:
    """Both histories have the event, but it was never delivered."""
    samples = (
        TransactionSample(10, 12, Lsn(800), 1),
        TransactionSample(20, 22, Lsn(1100), 2),
    )
    stored = position(samples=samples, horizon=10)
    after = goes_on(stored, seen(timeline=2, switches={1: Lsn(1200)}))
    assert (after.coverage.samples, after.coverage.horizon) == (samples, 10)
    assert after.end_lsn == Lsn(1000)


def test_publication_change_reports_possible_loss_since_the_last_sampled_lsn() -> None:
    stored = position(samples=(TransactionSample(1, 1, Lsn(0x900), 1),))
    found = changed(stored, CHANGED)
    assert "since 0/900" in str(found)
    assert "events committed after 0/900" in "\n".join(screen(found, now_ms=0))
    verify_publication(stored, publication(), resumes_at=None)


def test_temporarily_unlogged_table_is_reported() -> None:
    part = "storage of public.outbox 1234"
    stored = position(fingerprint={part: "7"})
    found = changed(stored, publication(**{part: "8"}))
    assert str(found).startswith("storage of public.outbox: rewritten")


def test_repacked_table_is_not_taken_for_a_temporarily_unlogged_one() -> None:
    part = "storage of public.outbox 1234+sequence"
    stored = position(fingerprint={part: "7 8"})

    verify_publication(stored, publication(**{part: "9 8"}), resumes_at=None)
    verify_publication(stored, publication(**{part: "7 9"}), resumes_at=None)
    assert "SET UNLOGGED" in str(changed(stored, publication(**{part: "9 10"})))


@pytest.mark.parametrize(
    ("limit_mb", "is_likely"), [(-1, False), (0, True), (32, True), (64, False)]
)
def test_wal_limit_is_named_if_the_slot_is_further_ahead(
    limit_mb: int, *, is_likely: bool
) -> None:
    at = 1000 + (40 << 20)
    server = seen(slot=slot(at), wal_position=Lsn(at), wal_limit_mb=limit_mb)

    found = disagreement(position(), server)

    assert ("max_slot_wal_keep_size to at least 61MB" in str(found)) is is_likely
    assert found.hint.startswith("cdc recover;")


def test_mismatch_remedy_uses_the_last_acknowledged_position() -> None:
    """Events in flight are acknowledged between raising and reporting it."""
    found = changed(position(), CHANGED)
    shown = found.at(replace(position(), end_lsn=Lsn(0x2000)))
    assert (str(shown), shown.cause) == (str(found), found.cause)
    assert "cdc adopt --accept-gap 0/2000" in shown.commands
    without = SourceMismatch(
        "another history", cause=MismatchCause.LAST_TRANSACTION, position=position()
    )
    assert without.at(position()).resumes_at is None


@pytest.mark.parametrize("cause", list(MismatchCause))
def test_report_shows_the_facts_and_the_choices(
    cause: MismatchCause,
) -> None:
    found = SourceMismatch(
        "something", cause=cause, position=position(), resumes_at=Lsn(0x2000)
    )
    found.wal_bytes = 3 << 20
    shown = "\n".join(screen(found, now_ms=1_700_000_000_000 + 3_600_000))
    for command, effect in found.choices.items():
        assert command in shown
        assert effect in shown
    assert "transaction 77, ends at 0/384" in shown
    assert "3 MB, 3 MB an hour" in shown
    assert len(shown.splitlines()) <= 24
    if cause is MismatchCause.MOVED:
        assert "between 0/3E8 and 0/2000" in shown
        assert "cdc recover --skip-missing" in shown


def test_report_tolerates_a_missing_last_event_and_wal_rate() -> None:
    found = SlotGone(
        "gone", cause=MismatchCause.DROPPED, position=position(last_transaction=None)
    )
    shown = "\n".join(screen(found, now_ms=0))
    assert "none yet" in shown
    assert "WAL since then  unknown" in shown
    assert found.gap_end == 1000


def test_a_relay_without_a_position_begins_where_its_slot_is() -> None:
    first = first_position("shop", seen(), slot="walferry", plugin="pgoutput")
    assert (first.term, first.end_lsn, first.identity.fingerprint) == (
        1,
        Lsn(1000),
        FINGERPRINT,
    )
    verify(first, seen())
    without = first_position("shop", seen(slot=None), slot="s", plugin="pgoutput")
    assert without.end_lsn == Lsn(0)


@pytest.mark.parametrize(
    ("server", "is_repeated"),
    [
        ({}, True),
        ({"started_us": 9}, False),
        ({"timeline": 2, "switches": {1: Lsn(2000)}}, False),
    ],
)
def test_slot_lost_with_its_server_is_no_repeated_loss(server, is_repeated) -> None:
    found = disagreement(position(recovered=("dropped:",)), seen(slot=None, **server))

    assert found.diagnosis.is_repeated == is_repeated
    assert (found.hint != "cdc recover") == is_repeated


@pytest.mark.parametrize("reason", ["rows_removed", "wal_removed"])
def test_invalid_slot_of_a_promoted_server_is_no_repeated_loss(reason) -> None:
    known = position(recovered=(f"invalidated:{reason}",))
    invalid = slot(500, wal_status=WalStatus.LOST, invalidation_reason=reason)
    restarted = seen(slot=invalid, started_us=9)
    promoted = replace(restarted, timeline=2, switches={1: Lsn(2000)})

    assert disagreement(known, restarted).diagnosis.is_repeated
    names_feedback = "hot_standby_feedback" in disagreement(known, restarted).hint
    assert names_feedback == (reason == "rows_removed")
    assert not disagreement(known, promoted).diagnosis.is_repeated
    assert "max_slot_wal_keep_size" not in str(disagreement(known, promoted))


def test_plain_recovery_is_not_offered_on_an_older_timeline() -> None:
    with pytest.raises(OlderTimeline) as raised:
        refuse_older_timeline(position(timeline=2), seen(timeline=1))

    assert raised.value.hint.endswith("cdc recover --accept-older-timeline")
    assert "cdc recover" not in raised.value.choices


@pytest.mark.parametrize(
    "server",
    [{"timeline": 2}, {"timeline": 3}, {"timeline": 0}, {"system_id": "upgraded"}],
)
def test_only_a_known_timeline_of_the_same_cluster_can_be_older(server) -> None:
    refuse_older_timeline(position(timeline=2), seen(**server))


@pytest.mark.parametrize(
    ("limit_mb", "is_too_low"), [(32, True), (60, True), (61, False), (-1, False)]
)
def test_only_a_higher_wal_limit_is_advised(limit_mb: int, *, is_too_low: bool) -> None:
    """A slot that a transaction holds back is lost although the relay keeps up."""
    lost, end = slot(1000, wal_status=WalStatus.LOST), Lsn(1000 + (40 << 20))
    server = seen(slot=lost, wal_position=end, wal_limit_mb=limit_mb)

    found = str(disagreement(position(), server))

    assert ("to at least 61MB" in found) is is_too_low
    assert ("long transaction" in found) is not is_too_low


@pytest.mark.parametrize(
    ("changes", "is_demoted"),
    [
        ({"slot": slot(1000, failover=True)}, True),
        ({"slot": slot(1000, failover=True), "is_standby": False}, False),
        ({"slot": slot(1000, failover=True, synced=True)}, False),
        ({"slot": slot(1000, failover=False)}, False),
        ({"slot": None}, False),
    ],
)
def test_standby_with_its_own_failover_slot_was_the_primary(
    changes: dict[str, Any], *, is_demoted: bool
) -> None:
    assert seen(**{"is_standby": True} | changes).is_demoted is is_demoted
