"""A relation of the WAL finds its outbox table, and the publication is looked at."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import pytest

from cdc.errors import ColumnMissing
from cdc.outbox import DEFAULT_TOPIC, Columns, EventMapping, TableName, Template
from cdc.position import MismatchCause, SourceMismatch
from cdc.sources.slot.relations import RelationCache
from cdc.wal.changes import Column, Relation
from tests.unit.cdc.relay.parts import COLUMNS, OUTBOX_OID, facts, stored_position

OUTBOX = TableName("public", "outbox")
MANY = 10_000
REMEMBERED = 4096


class Publication:
    """Counts how often it is looked at; is not as it was when told so."""

    def __init__(self) -> None:
        self.looks = 0
        self.asked: list[TableName | None] = []
        self.changed = False

    async def covered(self, table: TableName | None) -> None:
        self.asked.append(table)
        self.looks += 1
        if self.changed:
            raise SourceMismatch(
                "changed", cause=MismatchCause.PUBLICATION, position=stored_position()
            )


def routes(publication: Publication | None = None) -> RelationCache:
    """Give routes whose tables have oids: the catalog is never asked."""
    mapping = EventMapping(columns=Columns(), topic=Template.parse(DEFAULT_TOPIC))
    covered = (publication or Publication()).covered
    return RelationCache(mapping, facts(), cast("Any", None), covered)


def described(
    oid: int | None = OUTBOX_OID,
    name: str = "outbox",
    columns: tuple[str, ...] = COLUMNS,
) -> Relation:
    return Relation(
        oid=oid,
        schema="public",
        name=name,
        columns=tuple(Column(column) for column in columns),
    )


@pytest.mark.parametrize(
    "relation",
    [
        described(),
        # Renamed since the session began.
        described(name="outbox_old"),
        # Made anew since: another oid under the same name.
        described(oid=99),
        # wal2json tells no oid.
        described(oid=None),
    ],
)
async def test_an_outbox_table_is_known_by_its_oid_and_by_its_name(
    relation: Relation,
) -> None:
    subject = routes()

    binding = await subject.find(relation)

    assert binding is not None
    assert subject.mappers == {relation: binding}
    assert subject.is_outbox(relation)


async def test_any_other_table_is_none_and_that_is_remembered() -> None:
    publication = Publication()
    subject, other = routes(publication), described(oid=99, name="noise")

    assert await subject.find(other) is None

    assert subject.mappers == {other: None}
    assert not subject.is_outbox(other)
    assert not subject.is_outbox(None)
    assert publication.looks == 0


async def test_a_layout_without_a_mapped_column_is_refused() -> None:
    subject = routes()

    with pytest.raises(ColumnMissing, match="aggregateid"):
        await subject.find(described(columns=("id", "aggregatetype", "type")))

    assert subject.mappers == {}


async def test_the_publication_is_looked_at_for_every_layout_that_is_told_anew() -> (
    None
):
    """A table that was taken out and put back is told anew, with the same columns."""
    publication = Publication()
    subject = routes(publication)

    for looks in (1, 2, 3):
        subject.look_again()
        await subject.find(described())
        assert publication.looks == looks


async def test_one_check_serves_all_tables_described_in_one_read() -> None:
    publication = Publication()
    subject = routes(publication)

    for _ in range(300):
        await subject.find(described())

    assert publication.looks == 1


async def test_no_row_is_bound_while_the_publication_is_not_as_it_was() -> None:
    publication = Publication()
    subject, again = routes(publication), described()
    await subject.find(described())
    publication.changed = True
    subject.look_again()

    for _ in range(2):
        with pytest.raises(SourceMismatch):
            await subject.find(again)

    assert again not in subject.mappers


async def test_a_plugin_without_a_publication_has_none_to_look_at() -> None:
    publication = Publication()

    await routes(publication).find(described(oid=None))

    assert publication.looks == 0


async def test_a_table_that_is_described_anew_keeps_its_binding() -> None:
    """After each VACUUM it is; what is known of topics stays known."""
    subject = routes()
    binding = await subject.find(described())

    for _ in range(MANY):
        newest = described()
        assert await subject.find(newest) is binding
        assert subject.mappers == {newest: binding}


@pytest.mark.parametrize("oid", [OUTBOX_OID, None])
async def test_a_table_with_another_layout_has_another_binding(
    oid: int | None,
) -> None:
    subject = routes()
    binding = await subject.find(described(oid))

    newest = described(oid, columns=("note", *COLUMNS))
    other = await subject.find(newest)

    assert other is not binding
    assert subject.mappers == {newest: other}


async def test_a_name_that_has_passed_to_an_outbox_table_is_looked_up_anew() -> None:
    """And the other way round: another oid has the name now."""
    subject = routes()
    old, new = described(), described(99, "outbox_new")
    binding = await subject.find(old)
    assert await subject.find(new) is None

    renamed = described(99)

    assert await subject.find(renamed) not in (None, binding)
    assert subject.mappers[old] is binding


async def test_a_name_that_the_decoder_has_forgotten_is_not_asked_for_again() -> None:
    """wal2json names a partition; by now it may be dropped, and nobody could tell."""
    subject = routes()
    leaf = described(None, "outbox_2026_12")
    binding = subject._mapping.bind(leaf, OUTBOX)
    subject._remember(leaf, binding)

    assert await subject.find(described(None, "outbox_2026_12")) is binding


async def test_what_is_remembered_does_not_grow_with_other_tables() -> None:
    """And ours stay: a partition that is gone could not be asked for again."""
    subject, ours = routes(), described()
    binding = await subject.find(ours)

    for number in range(MANY):
        await subject.find(described(oid=10_000 + number, name=f"noise_{number}"))
        assert len(subject.mappers) <= REMEMBERED

    assert subject.mappers[ours] is binding


@pytest.mark.parametrize("per_read", [1, 2, 30, 1000])
async def test_first_events_of_many_tables_cost_linear_checks(per_read: int) -> None:
    tables = {TableName("public", f"outbox{oid}"): oid for oid in range(1, 1001)}
    publication = Publication()
    mapping = EventMapping(columns=Columns(), topic=Template.parse(DEFAULT_TOPIC))
    info = replace(facts(), tables=tables)
    subject = RelationCache(mapping, info, cast("Any", None), publication.covered)

    for table, oid in tables.items():
        await subject.find(described(oid, table.name))
        assert publication.asked[-1] in (table, None)
        if oid % per_read == 0:
            subject.look_again()

    checked = sum(1 if table else len(tables) for table in publication.asked)
    assert checked <= 50 * len(tables)
    assert publication.looks <= 20 * (len(tables) // per_read + 1)
