"""The rows that were unproven before an incident stay out of its replay."""

from cdc.position import UNCHANGED, Covered, Gap, Latest, PastResnapshot, parse
from cdc.position.gaps import EVERYTHING, NO_END, interrupted
from cdc.position.losses import until_replayed
from cdc.position.record import TableIdentity
from cdc.position.record.coverage import NO_OLDER_ROWS, OlderRows
from cdc.position.rows_before_incident import (
    older_rows,
    older_rows_elsewhere,
    still_unproven,
    with_uncovered,
)
from tests.unit.cdc.position.positions import position

NAME = "public.outbox"
TIME = Latest("created_at", "2026-01-01 00:00:00+00")
BEFORE_INIT, SKIPPED = Gap(0, 100, TIME), Gap(200, 300, TIME)


def known(*gaps, horizon=500):
    found = position(covered=(Covered(7, 100, gaps),), horizon=horizon)
    return found.with_identity(tables=(TableIdentity(NAME, 7, 0),))


def older(below, *gaps, table=7):
    return OlderRows(below, (Covered(table, 0, gaps),) if gaps else ())


def test_gaps_from_before_the_incident_are_older():
    assert older_rows(known(), {NAME: 7}) == older(500)
    stored = interrupted(known(BEFORE_INIT, SKIPPED))
    assert older_rows(stored, {NAME: 7}) == older(500, BEFORE_INIT, SKIPPED)


def test_without_a_horizon_no_row_is_sure_to_be_older():
    assert older_rows(known(BEFORE_INIT, horizon=None), {NAME: 7}).below == 0


def test_only_a_time_identifies_them_in_a_rebuilt_table():
    assert older_rows(known(BEFORE_INIT), {NAME: 8}) == older(500, BEFORE_INIT, table=8)
    assert older_rows(known(Gap(0, 100)), {NAME: 8}) == older(500, *EVERYTHING, table=8)


def test_unfinished_replay_keeps_its_choice_in_the_stored_position():
    for chosen in older(500, BEFORE_INIT), NO_OLDER_ROWS:
        begun = until_replayed(known(Gap(0, 900), horizon=950), chosen, now_s=1)
        assert older_rows(parse(begun.document()), {NAME: 7}) == chosen


def test_unfinished_replay_without_a_record_leaves_out_only_the_first_gap():
    def unrecorded(*gaps):
        begun = until_replayed(known(*gaps), now_s=1)
        return older_rows(begun.with_coverage(older_rows=None), {NAME: 7})

    assert unrecorded(BEFORE_INIT, SKIPPED) == older(200, BEFORE_INIT)
    assert unrecorded(BEFORE_INIT) == older(0, BEFORE_INIT)


def test_times_identify_them_on_another_server():
    def elsewhere(stored):
        return older_rows_elsewhere(stored, {NAME: 8}, below=40)

    dated = Gap(0, 1, TIME)
    unfinished = until_replayed(known(), older(500, BEFORE_INIT), now_s=1)

    assert elsewhere(known()) == older(40)
    assert elsewhere(known(BEFORE_INIT)) == older(40, dated, table=8)
    assert elsewhere(known(Gap(0, 100))) == older(40, *EVERYTHING, table=8)
    assert elsewhere(unfinished) == older(0, dated, table=8)


def test_every_earlier_row_of_an_uncovered_table_is_in_doubt():
    found, uncovered = older(500, BEFORE_INIT), known().with_coverage(covered=())

    assert with_uncovered(found, known()) == found
    assert with_uncovered(found, uncovered) == older(0, Gap(0, 500, UNCHANGED))
    undated = uncovered.with_coverage(horizon=None)
    assert with_uncovered(found, undated) == older(0, Gap(0, NO_END, UNCHANGED))


def test_rows_that_were_left_out_stay_unproven():
    proven = known()
    after = still_unproven(proven, older(500, BEFORE_INIT, SKIPPED), "run").coverage

    assert after.covered[0].gaps == (BEFORE_INIT, SKIPPED)
    assert after.resnapshots == (PastResnapshot("run", proven.epoch, 100),)
    assert still_unproven(proven, NO_OLDER_ROWS, "run") == proven
