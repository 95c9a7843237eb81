"""What the records with a row's id prove about it."""

import pytest

from cdc.audit.verdicts import (
    Copy,
    Row,
    Verdict,
    first_copy,
    has_extra_copy,
    judge,
    overtaken,
)

UUID = "0192d2f0-7b3a-7c11-8000-5f3b1c2d4e5f"
ROW = Row(1, 10, 20, 30, 0, 700, 100_000, "missing", 0, UUID)
SERIAL = ROW._replace(event_id="17")
COPY = Copy(1, 10, 20, 0, 700, "A", 100_000, 0, 5)
REPLAYED = COPY._replace(position=None, xid=None)
FOREIGN = COPY._replace(content=11, xid=9, position="Z")


def unexplained(_row):
    return Verdict.MISSING


@pytest.mark.parametrize(
    ("row", "copies", "verdict"),
    [
        (ROW, [COPY], "verified"),
        (ROW, [REPLAYED], "verified"),
        (ROW, [COPY, REPLAYED], "verified"),
        (ROW._replace(if_absent="parked"), [COPY], "verified"),
        (ROW, [], "missing"),
        (ROW._replace(if_absent="pending"), [], "pending"),
        (ROW, [COPY, COPY], "duplicated"),
        (ROW, [COPY, COPY._replace(position="B")], "duplicated"),
        (ROW, [COPY._replace(content=11)], "different"),
        (ROW, [COPY._replace(headers=21)], "different"),
        (ROW, [COPY, COPY._replace(content=11)], "different"),
        (ROW, [COPY._replace(headers=0)], "headerless"),
        (ROW, [FOREIGN], "changed"),
        (SERIAL, [COPY, COPY], "duplicated"),
        (SERIAL, [COPY, COPY._replace(position="B")], "verified"),
        (SERIAL, [COPY, FOREIGN], "verified"),
        (SERIAL, [FOREIGN], "changed"),
        (SERIAL, [FOREIGN._replace(topic=1)], "missing"),
        (SERIAL._replace(if_absent="parked"), [FOREIGN], "parked"),
    ],
)
def test_each_row_is_classified_by_its_records_in_the_sink(row, copies, verdict):
    assert judge(row, [row], copies, unexplained)[0] == verdict


@pytest.mark.parametrize(
    ("row", "own_since", "verdict"),
    [(SERIAL, "B", "verified"), (SERIAL, "A", "different"), (ROW, "B", "different")],
)
def test_lost_event_is_not_mistaken_for_one_that_reuses_its_id_and_xid(
    row, own_since, verdict
):
    copies = [COPY._replace(content=11), COPY._replace(position="C")]

    assert judge(row, [row], copies, unexplained, own_since)[0] == verdict


def test_record_of_another_table_with_the_same_id_hides_no_loss():
    other = SERIAL._replace(content=11, table=1)
    assert judge(other, [SERIAL, other], [COPY], unexplained)[0] == "missing"


def test_order_check_ignores_replayed_and_ambiguous_records():
    assert first_copy(ROW, [COPY._replace(offset=9), REPLAYED, COPY]) == COPY
    assert first_copy(ROW, [REPLAYED]) is None
    assert first_copy(SERIAL, [COPY, COPY._replace(position="B")]) is None


def test_order_is_checked_per_key_and_partition():
    stored = [(1, 0, "E"), (1, 0, "C"), (1, 0, "D"), (1, 1, "B"), (2, 1, "A")]
    firsts = [
        (ROW._replace(stream=key), COPY._replace(partition=number, position=at), "")
        for key, number, at in stored
    ]
    assert [copy.position for _, copy, _ in overtaken(firsts)] == ["C", "D"]


@pytest.mark.parametrize(
    ("rows", "matches", "expected"),
    [
        ([SERIAL], [COPY, REPLAYED], True),
        ([SERIAL], [REPLAYED], False),
        ([SERIAL], [COPY, COPY._replace(position="B")], False),
        ([SERIAL, SERIAL._replace(table=1)], [COPY, REPLAYED], False),
        ([SERIAL, SERIAL._replace(content=11)], [COPY, REPLAYED], True),
    ],
)
def test_replayed_record_is_extra_unless_an_identical_row_accounts_for_it(
    rows, matches, expected
):
    assert has_extra_copy(SERIAL, rows, matches) is expected
