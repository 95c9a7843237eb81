"""Which inserts may depend on pgoutput's cache. Transaction 100 is the change."""

import pytest

from cdc.wal import xids
from cdc.wal.publication_change import PublicationChange, Timing

UNKNOWN, ACROSS, AFTER = Timing


def timings(*messages, change=100):
    """Place inserts, given as (table, xid, LSN). A name alone is a Relation message."""
    reading, found = PublicationChange(change), []
    for message in messages:
        if isinstance(message, str):
            reading.note_relation(message)
        else:
            table, xid, lsn = message
            found.append(reading.timing_of(table, xid=xids.truncated(xid), lsn=lsn))
    return found


@pytest.mark.parametrize("job", [90, 110])
@pytest.mark.parametrize("request_xid", [95, 105])
def test_insert_before_the_refill_is_unsure_whatever_the_ids(job, request_xid):
    assert timings("a", ("a", request_xid, 20), ("a", job, 10))[1] is ACROSS


def test_nothing_is_unsure_without_a_recent_change():
    assert timings("a", ("a", 105, 20), ("a", 90, 10), change=None) == [UNKNOWN] * 2


def test_overlapping_transactions_before_the_change_are_sure():
    assert timings("a", ("a", 80, 1), ("a", 82, 3), ("a", 81, 2)) == [UNKNOWN] * 3


def test_early_id_and_later_vacuum_do_not_matter_after_the_change():
    stream = "a", ("a", 105, 20), ("a", 90, 21), "a", ("a", 107, 40), ("a", 106, 30)

    assert timings(*stream) == [AFTER] * 4


def test_refill_by_an_older_insert_does_not_make_a_later_one_sure():
    stream = "a", ("a", 95, 20), "a", ("a", 90, 10), ("a", 91, 15)

    assert timings(*stream) == [UNKNOWN, ACROSS, ACROSS]


def test_table_that_stayed_published_says_nothing_about_an_added_one():
    stream = "a", ("a", 105, 5), "b", ("b", 107, 20), ("b", 106, 10), ("a", 106, 11)

    assert timings(*stream) == [AFTER, AFTER, ACROSS, AFTER]


def test_ids_wrap_around():
    assert timings("a", ("a", xids.RANGE + 5, 20), change=xids.RANGE - 5) == [AFTER]
