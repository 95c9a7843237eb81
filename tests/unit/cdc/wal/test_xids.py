"""32-bit transaction ids behave like the full ids that they stand for."""

from hypothesis import given
from hypothesis import strategies as st

from cdc.wal import xids

full_ids = st.integers(1 << 32, 1 << 40) | st.just(1 << 33)
distances = st.integers(-(xids.HALF - 1), xids.HALF - 1)


@given(full_ids, distances)
def test_order_survives_wraparound(xid, distance):
    other = xids.truncated(xid + distance)

    assert xids.precedes(xids.truncated(xid), other) is (distance > 0)


@given(full_ids, st.integers(0, xids.MASK))
def test_full_id_is_recovered_from_a_nearby_one(xid, distance):
    short = xids.truncated(xid)

    assert xids.full_at_or_before(short, xid + distance) == xid
    assert xids.full_at_or_after(short, xid - distance) == xid
