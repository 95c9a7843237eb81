"""The history identifier that the leader passes to its sink."""

from dataclasses import replace

from cdc.outbox import TableName
from cdc.position import ServerState
from cdc.sources.slot.verification.state import history_of
from walferry_base.lsn import Lsn

SERVER = ServerState(
    system_id="1", timeline=1, wal_position=Lsn(0), database="shop", slot=None
)
OUTBOX, OTHER = TableName("public", "outbox"), TableName("public", "other")


def test_history_id_changes_with_the_tables_timeline_or_server_start_time() -> None:
    """A sink that deduplicates by position would drop the new event."""
    ours = history_of(SERVER, [OUTBOX])

    assert history_of(SERVER, [OUTBOX, OTHER]) != ours
    assert history_of(replace(SERVER, timeline=2), [OUTBOX]) != ours
    assert history_of(replace(SERVER, started_us=1), [OUTBOX]) != ours


def test_history_id_does_not_depend_on_table_order() -> None:
    one, other = [OUTBOX, OTHER], [OTHER, OUTBOX]

    assert history_of(SERVER, one) == history_of(SERVER, other)
