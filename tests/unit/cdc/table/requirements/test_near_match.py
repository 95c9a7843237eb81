import pytest

from cdc.outbox import TableName
from cdc.table.requirements.tables import equal_ignoring_case, near_match, near_table


@pytest.mark.parametrize(
    ("wanted", "existing", "expected"),
    [
        ("AggregateID", ["id", "aggregateid"], "aggregateid"),
        ("aggregateid", ["id", "aggregate_id", "type"], "aggregate_id"),
        ("payload", ["id", "paylaod"], "paylaod"),
        ("payload", ["id", "type"], None),
        ("payload", [], None),
        ("Out,Box", ["outbox", "out,box"], "out,box"),
    ],
)
def test_similar_column_is_suggested(
    wanted: str, existing: list[str], expected: str | None
) -> None:
    assert near_match(wanted, existing) == expected


def test_case_difference_beats_similar_spelling() -> None:
    existing = [
        TableName("we.ird sch", "outbox"),
        TableName("We.ird Sch", "Out,box*"),
    ]
    wanted = TableName("we.ird sch", "out,box*")

    assert near_table(wanted, existing) == existing[1]


def test_same_name_in_another_schema_is_suggested() -> None:
    existing = [TableName("public", "orders"), TableName("shop", "outbox")]

    assert near_table(TableName("public", "outbox"), existing) == existing[1]


def test_typo_is_matched_within_schema() -> None:
    existing = [TableName("public", "outbox"), TableName("other", "outbux")]

    assert near_table(TableName("public", "outbx"), existing) == existing[0]


def test_dissimilar_names_are_not_suggested() -> None:
    assert near_table(TableName("public", "outbox"), [TableName("a", "b")]) is None


def test_names_are_compared_ignoring_only_case() -> None:
    outbox = TableName("public", "outbox")

    assert equal_ignoring_case(outbox, TableName("Public", "OutBox"))
    assert not equal_ignoring_case(outbox, TableName("public", "out_box"))
    assert not equal_ignoring_case(outbox, TableName("shop", "outbox"))
