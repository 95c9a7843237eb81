"""A row is in doubt if a possible copy decides its place among the rows of its key."""

import pytest

from cdc.outbox import Event
from cdc.recovery.compaction.copied_txid import Copies
from cdc.recovery.disk_set import DiskSet
from cdc.table.snapshot.inserts import Insert


def row(table, seq, last_seq, xid=None):
    """A row with a serial id; a possible copy gives its transaction ``last_seq``."""
    xid, key_hash = xid or 1000 + seq, ord(table)
    flags = {"may_be_copy": True, "has_twin": False, "is_in_gap": False}
    return Insert(table, str(seq), key_hash, seq, xid, 2000, 0, last_seq, seq, **flags)


def event(event_id):
    return Event(event_id, "orders", b"k", b"", [], 0, b"k", 0)


@pytest.fixture
def copies():
    with DiskSet() as known:
        yield Copies(known, [])


@pytest.mark.parametrize(
    ("published", "judged", "is_in_doubt"),
    [
        ((1, 2), (3, 4), False),
        ((3, 4), (1, 2), False),
        ((1, 3, 1001), (2, 3, 1001), False),
        ((2, 2), (1, 3), True),
        ((1, 3), (2, 4), True),
        ((2, 4), (1, 3), True),
    ],
)
def test_order_of_a_row_is_in_doubt_if_its_transaction_may_overlap_another(
    copies, published, judged, is_in_doubt
):
    copies.note_row(row("a", *published))
    copies.note_row(row("a", *judged))
    copies.note_last("orders", event(str(published[0])))

    assert copies.may_misplace("a", event(str(judged[0]))) == is_in_doubt


@pytest.mark.parametrize("displaced_in", "ab")
def test_rows_with_the_same_ids_in_different_tables_are_compared_separately(
    copies, displaced_in
):
    for table in "ab":
        copies.note_row(row(table, 1, last_seq=3 if table == displaced_in else 1))
        copies.note_row(row(table, 2, last_seq=2))
    copies.note_last("orders", event("2"))

    for table in "ab":
        assert copies.may_misplace(table, event("1")) == (table == displaced_in)
        comparison = copies.compare(table, event("1"), 1001)
        assert comparison.has_higher_seq is False


@pytest.mark.parametrize(
    ("created_ms", "last_seq", "xid", "looks_older"),
    [
        (100, 1, 0, True),
        (100, 3, 0, False),
        (150, 1, 0, False),
        (150, 1, 1002, True),
        (250, 1, 1002, False),
        (0, 1, 1002, False),
    ],
)
def test_row_looks_older_than_its_keys_last_record_only_if_seq_and_time_agree(
    copies, created_ms, last_seq, xid, looks_older
):
    """The time limit is the record's commit if streamed, or else its row's creation."""
    copies.note_row(row("a", 1, last_seq)._replace(created_ms=created_ms))
    copies.note_row(row("a", 2, 2)._replace(created_ms=100))
    copies.note_last("orders", event("2")._replace(timestamp_ms=200), xid)

    assert copies.compare("a", event("1"), 1001).looks_older == looks_older


@pytest.mark.parametrize(
    ("first", "second", "is_in_doubt"),
    [
        ({"drawn": 1}, {"drawn": 2}, False),
        ({"drawn": 2}, {"drawn": 1}, True),
        ({"drawn": 1, "is_low": True}, {"drawn": 9}, True),
        ({"drawn": 9, "is_inherited": True}, {"drawn": 1, "is_low": True}, False),
        ({"drawn": 1}, {"drawn": 9, "is_inherited": True}, True),
    ],
)
@pytest.mark.parametrize(("published", "judged"), ["12", "21"])
def test_after_a_restart_a_row_is_in_doubt_if_its_seq_contradicts_its_txid(
    copies, first, second, published, judged, is_in_doubt
):
    copies.note_row(row("a", 1, 1)._replace(**first))
    copies.note_row(row("a", 2, 2)._replace(**second))
    copies.note_last("orders", event(published))

    assert copies.may_misplace("a", event(judged)) == is_in_doubt
