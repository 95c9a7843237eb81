"""What a position still proves on a restarted server, or on a copy of its database."""

import pytest

from cdc.errors import RecoveryUnfinished
from cdc.position import (
    UNCHANGED,
    Covered,
    Gap,
    LastTransaction,
    Latest,
    LeftOut,
    TransactionSample,
    parse,
    republished,
    with_gaps_published,
)
from cdc.position.gaps import NO_END, carried_over
from cdc.position.horizon import rewound
from cdc.position.losses import require_replayed, until_replayed
from cdc.position.record import TableIdentity
from cdc.position.record.coverage import Attachment
from cdc.position.record.losses import SkippedRows
from tests.unit.cdc.position.positions import position
from walferry_base.lsn import Lsn

EARLY, LATE = (Latest("created_at", f"2026-0{n}-01 00:00:00+00") for n in (1, 2))


@pytest.mark.parametrize(("stored", "horizon"), [(900, 501), (400, 400)])
def test_quiet_period_does_not_rewind_the_horizon_past_the_last_event(stored, horizon):
    samples = (
        TransactionSample(10, 10, Lsn(1), 1),
        TransactionSample(900, 900, Lsn(990), 2),
    )
    last = LastTransaction(Lsn(600), 500, 1)
    known = position(horizon=stored, samples=samples, last_transaction=last)

    assert rewound(known, last.end_lsn).coverage.horizon == horizon
    assert rewound(known, Lsn(599)).coverage.horizon == 10


def carried(*gaps, **changes):
    tables = TableIdentity("outbox", 7, 0), TableIdentity("removed", 8, 0)
    known = position(tables=tables, covered=(Covered(7, 1, gaps),), **changes)
    return carried_over(known, {"outbox": 70}, next_xid=5)


def test_published_table_stays_published_under_its_new_oid():
    assert carried(attachments=(Attachment(3, 0),)) == (Covered(70, 5, ()),)


def test_gaps_are_carried_over_by_their_newest_time():
    gaps = Gap(0, 10, EARLY), Gap(20, 30, LATE)

    assert carried(*gaps) == (Covered(70, 5, (Gap(0, 1, LATE),)),)


def test_attached_rows_are_carried_over_by_the_time_of_the_attachment():
    ((_, _, (gap,)),) = carried(attachments=(Attachment(3, 3, 60_000),))

    assert gap.latest.time == "1970-01-01 00:01:01+00"


@pytest.mark.parametrize("gap", [Gap(20, NO_END), Gap(20, 30, UNCHANGED)])
def test_gap_without_a_time_leaves_the_whole_table_unproven(gap):
    assert carried(Gap(0, 10, EARLY), gap) == ()


@pytest.mark.parametrize("rows", [0, 3])
def test_skipped_rows_are_reported_until_they_are_published(rows):
    skipped = SkippedRows(rows, 1)
    known = position(skipped_rows=skipped, covered=(Covered(7, 1, (Gap(5, 9),)),))
    replayed = with_gaps_published(known, [7], written=(), xmin=20, next_xid=20)

    assert parse(known.document()).losses.listed == [skipped]
    assert ("3" in skipped.text) == bool(rows)
    assert skipped.remedy.endswith("cdc recover")
    assert republished(known, {7: LeftOut(9)}, next_xid=20).losses.listed == [skipped]
    assert not republished(known, {7: LeftOut(0)}, next_xid=20).losses.listed
    assert not replayed.losses.listed


def test_recovery_counts_as_unfinished_until_its_replay():
    begun = until_replayed(position(covered=(Covered(7, 1, ()),)), now_s=1.5)
    replayed = with_gaps_published(begun, [7], written=(), xmin=20, next_xid=20)

    assert parse(begun.document()).losses.listed == [SkippedRows(0, 1500)]
    assert not replayed.losses.listed


def test_relay_waits_only_for_the_replay_that_a_recovery_has_begun():
    known = position(covered=(Covered(7, 1, (Gap(5, 9),)),))
    begun = parse(until_replayed(known, now_s=1.5).document())

    with pytest.raises(RecoveryUnfinished):
        require_replayed(begun)
    for released in [
        None,
        known,
        with_gaps_published(begun, [7], written=(), xmin=20, next_xid=20),
        republished(begun, {7: LeftOut(9)}, next_xid=20),
        begun.with_losses(skipped_rows=SkippedRows(3, 9000)),  # by `cdc adopt`
    ]:
        require_replayed(released)
