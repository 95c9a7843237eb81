"""WAL relations are mapped to outbox tables, and the publication is rechecked."""

from dataclasses import replace
from typing import Any, cast

import pytest

from cdc.errors import ColumnMissing
from cdc.outbox import DEFAULT_TOPIC, Columns, EventMapping, TableName, Template
from cdc.position import MismatchCause, SourceMismatch
from cdc.sources.slot.streaming.relations import RelationCache
from cdc.wal.changes import Column, Relation
from tests.unit.cdc.relay.parts import COLUMNS, OUTBOX_OID, facts, stored_position

OUTBOX = TableName("public", "outbox")
MANY = 10_000
REMEMBERED = 4096


class Publication:
    """Counts the publication checks, and fails them once ``changed`` is set."""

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
    """Return a relation cache whose tables have oids, so it needs no catalog."""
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
        # Recreated since then: the same name has another oid.
        described(oid=99),
        # wal2json sends no oid.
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


async def test_non_outbox_table_is_cached_without_a_mapper() -> None:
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


async def test_publication_is_checked_for_every_relation_message() -> None:
    """A table that was removed and added again is described with the same columns."""
    publication = Publication()
    subject = routes(publication)

    for looks in (1, 2, 3):
        subject.expire_lookups()
        await subject.find(described())
        assert publication.looks == looks


async def test_relation_messages_read_together_share_one_publication_check() -> None:
    publication = Publication()
    subject = routes(publication)

    for _ in range(300):
        await subject.find(described())

    assert publication.looks == 1


async def test_changed_publication_prevents_mapping() -> None:
    publication = Publication()
    subject, again = routes(publication), described()
    await subject.find(described())
    publication.changed = True
    subject.expire_lookups()

    for _ in range(2):
        with pytest.raises(SourceMismatch):
            await subject.find(again)

    assert again not in subject.mappers


async def test_no_publication_is_checked_for_wal2json() -> None:
    publication = Publication()

    await routes(publication).find(described(oid=None))

    assert publication.looks == 0


async def test_redescribed_table_keeps_its_mapper() -> None:
    """Every VACUUM causes this, and the mapper's cached topics should survive."""
    subject = routes()
    binding = await subject.find(described())

    for _ in range(MANY):
        newest = described()
        assert await subject.find(newest) is binding
        assert subject.mappers == {newest: binding}


@pytest.mark.parametrize("oid", [OUTBOX_OID, None])
async def test_changed_layout_gets_a_new_mapper(
    oid: int | None,
) -> None:
    subject = routes()
    binding = await subject.find(described(oid))

    newest = described(oid, columns=("note", *COLUMNS))
    other = await subject.find(newest)

    assert other is not binding
    assert subject.mappers == {newest: other}


async def test_name_reused_by_an_outbox_table_is_looked_up_again() -> None:
    """And vice versa: the name now belongs to another oid."""
    subject = routes()
    old, new = described(), described(99, "outbox_new")
    binding = await subject.find(old)
    assert await subject.find(new) is None

    renamed = described(99)

    assert await subject.find(renamed) not in (None, binding)
    assert subject.mappers[old] is binding


async def test_table_dropped_from_the_decoders_cache_is_not_looked_up_again() -> None:
    """wal2json names a partition, which may have been dropped since."""
    subject = routes()
    leaf = described(None, "outbox_2026_12")
    binding = subject._mapping.bind(leaf, OUTBOX)
    subject._remember(leaf, binding)

    assert await subject.find(described(None, "outbox_2026_12")) is binding


async def test_cache_does_not_grow_with_other_tables() -> None:
    """Outbox entries are kept: a dropped partition cannot be looked up again."""
    subject, ours = routes(), described()
    binding = await subject.find(ours)

    for number in range(MANY):
        await subject.find(described(oid=10_000 + number, name=f"noise_{number}"))
        assert len(subject.mappers) <= REMEMBERED

    assert subject.mappers[ours] is binding


@pytest.mark.parametrize("per_read", [1, 2, 30, 1000])
async def test_publication_checks_grow_linearly_with_the_number_of_tables(
    per_read: int,
) -> None:
    tables = {TableName("public", f"outbox{oid}"): oid for oid in range(1, 1001)}
    publication = Publication()
    mapping = EventMapping(columns=Columns(), topic=Template.parse(DEFAULT_TOPIC))
    info = replace(facts(), tables=tables)
    subject = RelationCache(mapping, info, cast("Any", None), publication.covered)

    for table, oid in tables.items():
        await subject.find(described(oid, table.name))
        assert publication.asked[-1] in (table, None)
        if oid % per_read == 0:
            subject.expire_lookups()

    checked = sum(1 if table else len(tables) for table in publication.asked)
    assert checked <= 50 * len(tables)
    assert publication.looks <= 20 * (len(tables) // per_read + 1)
