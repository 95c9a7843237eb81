"""A row that a copied txid has displaced is in doubt, whatever other tables hold."""

import pytest

from cdc.outbox import Event
from cdc.recovery.compaction.copies import Copies
from cdc.recovery.disk_set import DiskSet
from cdc.table.snapshot.inserts import Insert


def row(table, seq, last_seq):
    """An ordinary row with a serial id; a copy gives its transaction ``last_seq``."""
    xid = 1000 + seq
    flags = {"may_be_copy": False, "has_twin": False, "is_in_gap": False}
    return Insert(table, str(seq), table, seq, xid, xid, 0, last_seq, seq, **flags)


def event(event_id):
    return Event(event_id, "orders", b"k", b"", [], 0, b"k", 0)


@pytest.mark.parametrize("displaced_in", [1, 2, None])
def test_rows_with_the_same_ids_in_another_table_do_not_hide_a_doubt(displaced_in):
    with DiskSet() as known:
        copies = Copies(known, [])
        for table in 1, 2:
            copies.note_row(row(table, 1, last_seq=3 if table == displaced_in else 1))
            copies.note_row(row(table, 2, last_seq=2))
        copies.note_last("orders", event("2"))

        assert copies.may_misplace(event("1")) == bool(displaced_in)
