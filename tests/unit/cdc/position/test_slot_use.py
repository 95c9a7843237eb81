"""Whether a slot may be another relay's, and what a position keeps of former tables."""

from dataclasses import replace

import pytest

from cdc.position import MismatchCause, SourceMismatch, verify
from cdc.position.identity import Catalog, identified
from cdc.position.record import DeletedRows, PollId, Unfinished
from cdc.position.slot_use import (
    OutboxTable,
    PublishedTables,
    SlotActivity,
    SlotPlace,
    SlotUse,
)
from tests.unit.cdc.position.test_identity import (
    BILLING,
    KEPT,
    KNOWN,
    NEW_OUTBOX,
    OUTBOX,
)
from tests.unit.cdc.position.test_verification import seen
from walferry_base.lsn import Lsn

OURS = OutboxTable(1, "public", "billing", is_ours=True, is_older=True, has_rows=True)
THEIRS = OURS._replace(oid=2, name="outbox", is_ours=False)
READ = SlotActivity("main", "wal2json", was_read=True)
UNREAD = READ._replace(was_read=False)
YOUNG = OURS._replace(is_older=False)


def publication(name, *tables, is_open_ended=False):
    return PublishedTables(name, [t.oid for t in tables], is_open_ended, is_older=True)


@pytest.mark.parametrize(
    ("slot", "tables", "is_foreign"),
    [
        (READ, [], False),
        (READ, [OURS, THEIRS], False),
        (READ, [THEIRS], True),
        (READ, [YOUNG, THEIRS], True),
        (READ, [OURS._replace(has_rows=False), THEIRS], True),
        (UNREAD, [OURS._replace(has_rows=False), THEIRS], False),
        (UNREAD, [YOUNG, THEIRS._replace(is_older=False)], False),
        (UNREAD, [YOUNG, THEIRS._replace(has_rows=False)], False),
        (UNREAD, [YOUNG, THEIRS], True),
        (UNREAD, [THEIRS], True),
    ],
)
def test_ownership_of_a_slot_without_a_publication_is_inferred_from_the_tables(
    slot, tables, is_foreign
):
    assert bool(SlotUse(slot=slot, tables=tables).foreign_because()) is is_foreign


def test_slot_is_another_relays_while_it_is_streamed_for_other_tables():
    use = SlotUse(slot=READ, tables=[OURS, THEIRS])

    assert use.foreign_because(streams_other_tables=True)


@pytest.mark.parametrize(
    ("theirs", "other_slot", "is_foreign"),
    [
        (publication("main", THEIRS), None, True),
        (publication("main", OURS), None, True),
        (publication("first", THEIRS), None, True),
        (publication("first", is_open_ended=True), None, True),
        (publication("first", THEIRS), "first", False),
        (publication("first", THEIRS), "any", False),
        (publication("debezium", OURS), None, False),
    ],
)
def test_another_consumers_slot_is_detected_before_our_publication_exists(
    theirs, other_slot, is_foreign
):
    use = SlotUse(
        slot=READ,
        other_slots=[READ._replace(name=other_slot)] if other_slot else [],
        publication="ours",
        publications=[theirs],
        tables=[OURS, THEIRS],
    )

    assert bool(use.foreign_because()) is is_foreign


PLACE = SlotPlace(
    name=KNOWN.identity.slot,
    confirmed=KNOWN.end_lsn,
    system_id=KNOWN.identity.system_id,
    database=KNOWN.identity.database,
    database_oid=KNOWN.identity.database_oid,
)


@pytest.mark.parametrize(
    ("changes", "can_resume"),
    [
        ({}, True),
        ({"confirmed": Lsn(KNOWN.end_lsn - 1)}, True),
        ({"system_id": ""}, True),
        ({"confirmed": Lsn(KNOWN.end_lsn + 1)}, False),
        ({"name": "other"}, False),
        ({"system_id": "other"}, False),
        ({"database": "renamed"}, False),
        ({"database_oid": 999}, False),
    ],
)
def test_position_claims_only_the_slot_that_it_can_resume_from(changes, can_resume):
    assert replace(PLACE, **changes).can_resume(KNOWN) is can_resume


def test_position_from_before_database_oids_claims_its_slot():
    assert PLACE.can_resume(KNOWN.with_identity(database_oid=0))


def test_unfinished_resnapshot_claims_the_slot_that_it_created():
    new = replace(PLACE, confirmed=Lsn(KNOWN.end_lsn + 8))
    begun = Unfinished(run_id="r", bounds={}, began_at_ms=0, slot_at=new.confirmed)

    assert new.can_resume(KNOWN.with_recovery(unfinished=begun))


def test_polling_position_claims_no_slot():
    assert not PLACE.can_resume(KNOWN.with_polling(poll=PollId(1, 1)))


def test_second_publication_of_our_table_does_not_make_the_slot_another_relays():
    both = [publication("main", OURS), publication("ours", OURS)]
    use = SlotUse(slot=READ, publication="ours", publications=both, tables=[OURS])

    assert not use.foreign_because()


def test_former_tables_are_remembered_until_readded_or_the_move_is_confirmed():
    def after(position, table):
        return identified(
            position, Catalog(database_oid=5, tables=(table,), names=KEPT)
        )

    moved = after(KNOWN, BILLING)
    confirmed = after(KNOWN.with_identity(may_move=True), BILLING).identity

    assert after(moved, BILLING).identity.former_tables == (OUTBOX,)
    assert after(moved, OUTBOX).identity.former_tables == ()
    assert after(KNOWN, NEW_OUTBOX).identity.former_tables == (OUTBOX,)
    assert (confirmed.former_tables, confirmed.may_move) == ((), False)
    assert identified(moved, Catalog(database_oid=6)).identity.former_tables == ()


def test_replaced_table_stops_wal2json_without_any_other_change():
    known = KNOWN.with_identity(plugin="wal2json", fingerprint={})
    server = seen(
        system_id=known.identity.system_id,
        database="shop",
        catalog=Catalog(database_oid=5, tables=(NEW_OUTBOX,)),
    )

    with pytest.raises(SourceMismatch) as found:
        verify(known, server)

    assert found.value.cause is MismatchCause.REPLACED


def test_dropped_table_is_a_loss_of_unknown_size():
    loss = DeletedRows(0, 0, 1000)

    assert "dropped" in loss.text
    assert "cdc recover" in loss.remedy
