"""An attached partition's gap ends where the relay first saw the partition."""

from cdc.position import (
    UNCHANGED,
    Covered,
    Gap,
    PartitionTrees,
    gaps_of,
    parse,
    with_attachments,
    with_gaps_published,
)
from tests.unit.cdc.position.positions import position

OUTBOX, PLAIN = 16400, 16500
BEGUN = position(
    horizon=800, covered=(Covered(OUTBOX, 800, ()), Covered(PLAIN, 800, ()))
)


def seen(known, *xids, xmax, xmin=None):
    trees = PartitionTrees(xmin or xmax, xmax, {OUTBOX: xids}, xids)
    return with_attachments(known, trees)


def ends(known, *xids):
    gaps = gaps_of(known, OUTBOX, added_by=xids, attached_by=xids, xmax=9000)
    return [gap.end for gap in gaps]


def test_gap_ends_at_the_first_snapshot_that_shows_the_partition():
    known = seen(seen(BEGUN, 850, xmax=860), 820, 850, xmax=900)

    assert (ends(known, 850), ends(known, 820)) == ([860], [900])


def test_subpartition_has_the_gap_of_the_attach_that_ended_last():
    known = seen(seen(BEGUN, 850, xmax=860), 820, 850, xmax=900)

    assert ends(known, 820, 850) == [900]


def test_all_rows_of_a_partition_that_the_relay_has_not_seen_are_in_the_gap():
    known = seen(BEGUN, xmax=810).with_coverage(horizon=2000)

    assert ends(BEGUN, 850) == ends(known, 850) == [9000]


def test_record_applies_after_the_partition_has_come_to_look_like_a_created_one():
    created = PartitionTrees(900, 900, {OUTBOX: [850, 870]}, ())
    known = with_attachments(seen(BEGUN, 850, xmax=860), created)

    assert gaps_of(known, OUTBOX, added_by=[850]) == (Gap(0, 860, UNCHANGED),)
    assert gaps_of(known, OUTBOX, added_by=[870]) == (Gap(0, 871, UNCHANGED),)


def test_record_is_removed_once_its_partition_is_dropped_or_replayed():
    known = seen(BEGUN, 700, 820, 850, 870, xmax=900)
    replayed = with_gaps_published(known, [OUTBOX], written=[], xmin=860, next_xid=900)

    assert list(known.coverage.attachment_ends) == [820, 850, 870]
    assert seen(known, 850, xmax=950).coverage.attachment_ends == {850: 900}
    assert seen(replayed, 850, 870, xmax=950).coverage.attachment_ends == {870: 900}


def test_transaction_that_is_open_when_coverage_begins_may_attach_a_partition():
    known = seen(BEGUN, xmin=790, xmax=800)

    assert ends(seen(known, 790, xmax=810), 790) == [810]
    assert known.coverage.by_table[PLAIN].since == 800


def test_upgrade_does_not_widen_the_gaps_that_an_earlier_release_has_passed():
    older = BEGUN.with_coverage(horizon=2000)
    upgraded = seen(older, 850, 2010, xmax=2050)

    assert ends(older, 850) == ends(upgraded, 850) == [851]
    assert ends(upgraded, 2010) == [2050]


def test_unpartitioned_outbox_has_no_record():
    assert with_attachments(BEGUN, None) == BEGUN


def test_records_survive_storage():
    for known in (BEGUN, seen(BEGUN, xmax=810), seen(BEGUN, 850, xmax=860)):
        assert parse(known.document()).coverage == known.coverage
