"""The comparison of a position with the database and its tables."""

import json

import pytest

from cdc.position import Covered, MismatchCause, SourceMismatch, parse, verify
from cdc.position.identity import Catalog, Change, compare, identified
from cdc.position.publication_changes import Publication
from cdc.position.record import TableIdentity
from tests.unit.cdc.position.positions import PARTS, SYSTEM, position
from tests.unit.cdc.position.test_verification import seen

OUTBOX = TableIdentity("public.outbox", 10, 7)
BILLING = TableIdentity("public.billing", 20, 7)
NEW_OUTBOX = OUTBOX._replace(oid=30)
KNOWN = position(database_oid=5, tables=(OUTBOX,))
KEPT = {10: "public.outbox"}


def change(known, *tables, names=KEPT, oid=5, system_id=SYSTEM, database="shop"):
    catalog = Catalog(database_oid=oid, tables=tables, names=names)
    return compare(known, catalog, system_id=system_id, database=database).change


@pytest.mark.parametrize(
    ("tables", "names", "expected"),
    [
        ([OUTBOX], KEPT, Change.SAME),
        ([OUTBOX._replace(name="public.events")], {10: "public.events"}, Change.SAME),
        ([OUTBOX, BILLING], KEPT, Change.INTENDED),
        ([BILLING], {}, Change.INTENDED),
        ([BILLING], KEPT, Change.FOREIGN),
        ([BILLING._replace(oid=0), BILLING], KEPT, Change.FOREIGN),
        ([NEW_OUTBOX], {10: "public.old"}, Change.REPLACED),
        ([NEW_OUTBOX], {}, Change.REPLACED),
        ([NEW_OUTBOX, OUTBOX._replace(name="public.old")], KEPT, Change.INTENDED),
        ([OUTBOX._replace(txid_column=9)], KEPT, Change.UNORDERED),
    ],
)
def test_each_kind_of_table_change_is_classified_correctly(tables, names, expected):
    assert change(KNOWN, *tables, names=names) is expected


def test_database_is_identified_by_cluster_and_oid():
    assert change(KNOWN, OUTBOX, database="renamed") is Change.SAME
    assert change(KNOWN, OUTBOX, system_id="") is Change.SAME
    assert change(KNOWN, OUTBOX, oid=6) is Change.OTHER_DATABASE
    assert change(KNOWN, OUTBOX, oid=6, database="copy") is Change.OTHER_DATABASE
    assert change(KNOWN, OUTBOX, system_id="2") is Change.OTHER_CLUSTER


def test_position_of_an_earlier_release_is_matched_by_its_table_oids():
    members = json.loads(position(covered=(Covered(10, 700, ()),)).document())
    del members["tables"]

    released = parse(json.dumps(members).encode())

    assert change(released, OUTBOX) is Change.SAME
    assert change(released, BILLING) is Change.FOREIGN
    assert not compare(released, Catalog(), system_id="", database="shop").is_elsewhere


def test_identity_of_a_thousand_tables_is_stored_compactly():
    tables = tuple(TableIdentity(f"tenant_{n}.outbox", n + 1, 7) for n in range(1000))
    known = identified(position(), Catalog(database_oid=5, tables=tables))

    assert parse(known.document()).identity.tables == tables
    assert len(known.document()) < 50_000


def test_remedy_for_a_replaced_table_is_not_a_resnapshot():
    server = seen(
        system_id=SYSTEM,
        database="shop",
        catalog=Catalog(database_oid=5, tables=(NEW_OUTBOX,)),
        publication=Publication(
            parts=PARTS | {"table public.outbox": "16500:900"},
            tables={"public.outbox": ["table public.outbox"]},
        ),
    )

    with pytest.raises(SourceMismatch) as found:
        verify(KNOWN, server)

    assert found.value.cause is MismatchCause.REPLACED
    assert "resnapshot" not in found.value.hint
