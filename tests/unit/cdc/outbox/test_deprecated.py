"""Code that uses the deprecated names still gets the same events."""

from cdc.outbox import Binding, Columns, EventMapping, Mapping, TableName, Template
from cdc.wal.changes import Begin, Column, Relation
from slots.lsn import Lsn


def test_deprecated_binding_builds_the_same_event_as_row_mapper():
    columns = tuple(map(Column, ("id", "aggregateid", "type", "payload")))
    relation = Relation(oid=1, schema="app", name="outbox", columns=columns)
    old, new = (
        kind(columns=Columns(), topic=Template.parse("orders"), epoch=2).bind(
            relation, TableName("app", "outbox")
        )
        for kind in (Mapping, EventMapping)
    )
    row, begin = [b"1", b"7", b"Placed", b"{}"], Begin(9, Lsn(255), 5_000_000)

    assert isinstance(old, Binding)
    assert old.event(row, stamp=old.stamp(begin), ordinal=3) == new.event(
        row, new.transaction_headers(begin), 3
    )
