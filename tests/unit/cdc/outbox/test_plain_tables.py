"""Rows of several tables or partitions alternate without leaving the compiled core."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from cdc.outbox import TableName, Template
from cdc.relay.assembler import Assembler
from tests.unit.cdc.outbox.plain_parts import (
    NAMES,
    PLAIN,
    ROW,
    TEXT,
    boundaries,
    compiled,
)
from tests.unit.cdc.outbox.test_plain_streams import DECODERS
from tests.unit.cdc.wal import messages

COLUMNS = [(name, TEXT) for name in NAMES[:5]]
BY_TABLE = replace(PLAIN, topic=Template.parse("{table}"))


class Tables:
    def __init__(self, plugin, count):
        self._decode, self.decoded = DECODERS[plugin]().decode, 0
        self.mappers, self.rows = {}, []
        self.names = [f"t{oid}" for oid in range(count)]
        for oid, name in enumerate(self.names, 1):
            values = [
                (*one, f'"{text}"') for one, text in zip(COLUMNS, ROW, strict=True)
            ]
            row = messages.json_insert("public", name, values)
            if plugin == "pgoutput":
                self._decode(messages.relation(oid, "public", name, COLUMNS))
                row = messages.insert(oid, ROW)
            relation = self._decode(row).relation
            self.mappers[relation] = BY_TABLE.bind(relation, TableName("public", name))
            self.rows.append(row)
        self._boundaries = boundaries(plugin, 1000, 7)
        self._assembler = Assembler(self, SimpleNamespace(mappers=self.mappers))

    def decode(self, frame):
        self.decoded += 1
        return self._decode(frame)

    def topics_of_a_transaction(self):
        self.decoded, (begin, commit) = 0, self._boundaries
        self._assembler.take(iter([begin, *self.rows, commit]), now_us=0)
        return [event.topic for event in self._assembler.flush().events]


@compiled
@pytest.mark.parametrize("plugin", DECODERS)
@pytest.mark.parametrize(("count", "is_compiled"), [(64, True), (600, False)])
def test_c_fast_path_is_used_unless_there_are_too_many_tables(
    plugin, count, is_compiled
):
    tables = Tables(plugin, count)

    assert tables.topics_of_a_transaction() == tables.names
    assert tables.topics_of_a_transaction() == tables.names
    assert (tables.decoded == 0) == is_compiled


@pytest.mark.parametrize("plugin", DECODERS)
def test_fast_path_drops_a_table_that_is_no_longer_an_outbox(plugin):
    tables = Tables(plugin, 3)
    tables.topics_of_a_transaction()

    tables.mappers[next(iter(tables.mappers))] = None

    assert tables.topics_of_a_transaction() == tables.names[1:]
