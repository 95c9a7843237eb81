"""A takeover accepts the rows that the relay found, and none that it missed later."""

from cdc.position import Gap, covering, gaps_of, interrupted, parse
from cdc.position.gaps import with_gaps
from cdc.position.record.losses import RowsBeforeStart
from cdc.position.rows_before_takeover import (
    has_inherited_rows,
    inherited_below,
    inheriting,
    taken_over,
)
from tests.unit.cdc.position.positions import SYSTEM, position

FULL, EMPTY, ADDED = 1, 2, 3


def first_start():
    first = covering(position(), [FULL, EMPTY], whole=[EMPTY], next_xid=100)
    return parse(inheriting(first).document())


def test_takeover_removes_only_the_inherited_gap():
    later = covering(first_start(), [FULL, EMPTY, ADDED], whole=[], next_xid=400)
    later = with_gaps(later, {FULL: [Gap(200, 300)]})

    accepted = taken_over(later)

    assert has_inherited_rows(later)
    assert not has_inherited_rows(accepted)
    assert gaps_of(accepted, FULL) == (Gap(200, 300),)
    assert gaps_of(accepted, ADDED) == (Gap(0, 400),)
    assert accepted.coverage.slot_takeover == (SYSTEM, 100)


def test_alarm_for_earlier_rows_ends_once_no_table_has_any():
    first = first_start().with_losses(rows_before_start=RowsBeforeStart(1))
    first = parse(first.document())
    with_more = covering(first, [FULL, EMPTY, ADDED], whole=[], next_xid=400)

    (loss,) = taken_over(with_more).losses.listed
    assert "1970" in loss.text
    assert "cdc recover --all" in loss.remedy
    assert taken_over(first).losses.listed == []


def test_gap_that_a_skip_has_widened_stays():
    skipped = interrupted(first_start().with_coverage(horizon=90))

    assert taken_over(skipped) == skipped


def test_gap_stays_on_another_postgres_cluster():
    restored = first_start().with_identity(system_id="1")

    assert taken_over(restored) == restored


def test_empty_outbox_has_nothing_to_inherit():
    first = covering(position(), [EMPTY], whole=[EMPTY], next_xid=100)

    assert inheriting(first) == first


def test_takeover_bounds_the_inherited_rows_only_on_its_cluster():
    accepted = taken_over(first_start())

    assert inherited_below(accepted) == 100
    assert inherited_below(accepted.with_identity(system_id="1")) == 0
    assert inherited_below(first_start()) == inherited_below(None) == 0
