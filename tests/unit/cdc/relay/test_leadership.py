"""What the relay that leads tells its sink."""

from __future__ import annotations

from dataclasses import replace

from cdc.outbox import TableName
from cdc.position import ServerState
from cdc.sources.slot.lease import history_of
from slots.lsn import Lsn

SERVER = ServerState(
    system_id="1", timeline=1, wal_position=Lsn(0), database="shop", slot=None
)
OUTBOX, OTHER = TableName("public", "outbox"), TableName("public", "other")


def test_where_a_position_can_belong_to_another_event_the_history_is_another() -> None:
    """A sink that goes by positions would take the other event for a repeat."""
    ours = history_of(SERVER, [OUTBOX])

    assert history_of(SERVER, [OUTBOX, OTHER]) != ours
    assert history_of(replace(SERVER, timeline=2), [OUTBOX]) != ours
    assert history_of(replace(SERVER, started_us=1), [OUTBOX]) != ours


def test_the_order_of_the_tables_does_not_matter() -> None:
    one, other = [OUTBOX, OTHER], [OTHER, OUTBOX]

    assert history_of(SERVER, one) == history_of(SERVER, other)
