"""Publication changes that omit rows are detected, without false alarms."""

lazy from collections.abc import Mapping

import pytest

from cdc.position.publication_changes import (
    OWNER,
    PARTITION_STORAGE,
    ROW_FILTER,
    STORAGE,
    Publication,
    changed_parts,
    changed_since,
    has_same_filters,
    remembered,
)

PUBLICATION_PART, TABLE, SCHEMA = (
    "publication walferry",
    "table public.outbox",
    "schema public",
)
BY_TABLE = {PUBLICATION_PART: "1:2", TABLE: "3:4"}
BY_SCHEMA = {PUBLICATION_PART: "1:2", SCHEMA: "5:6"}


def now(parts: Mapping[str, str], *tables: str) -> Publication:
    """Return the result of a catalog check; by default one table is configured."""
    lists = {
        name: (f"table {name}", "schema public", "all tables")
        for name in tables or ("public.outbox",)
    }
    outside = [name for name, lists in lists.items() if parts.keys().isdisjoint(lists)]
    return Publication(parts=parts, tables=lists, outside=outside)


GAPS = {
    "the publication was changed, or made again": (
        BY_TABLE,
        BY_TABLE | {PUBLICATION_PART: "1:9"},
    ),
    "the table was taken out and put back": (BY_TABLE, BY_TABLE | {TABLE: "8:9"}),
    "it left as a table and came back with its schema": (BY_TABLE, BY_SCHEMA),
    "it left with its schema and came back as a table": (BY_SCHEMA, BY_TABLE),
    "its schema was taken out and put back": (BY_SCHEMA, BY_SCHEMA | {SCHEMA: "8:9"}),
}


@pytest.mark.parametrize("gap", GAPS)
def test_removal_from_the_publication_is_detected_however_the_table_is_readded(
    gap: str,
) -> None:
    before, after = GAPS[gap]
    assert changed_parts(before, now(after)) in ([PUBLICATION_PART], [TABLE])


def test_table_is_still_published_if_one_of_its_memberships_is_unchanged() -> None:
    both = BY_TABLE | BY_SCHEMA
    assert changed_parts(BY_TABLE, now(both)) == []
    assert changed_parts(both, now(BY_SCHEMA)) == []
    assert changed_parts(both, now(BY_TABLE)) == []


def test_adding_or_removing_an_outbox_table_is_not_reported_as_a_loss() -> None:
    both = BY_TABLE | {"table public.returns": "7:7"}
    assert changed_parts(BY_TABLE, now(both, "public.outbox", "public.returns")) == []
    assert changed_parts(both, now(BY_TABLE)) == []
    assert remembered(both, now(BY_TABLE)) == BY_TABLE


def test_publication_changes_since_an_xid_are_found_without_a_stored_baseline() -> None:
    """The versions of storage and row filters contain no xid."""
    parts = BY_TABLE | {f"{STORAGE}public.outbox 1": "77", f"{ROW_FILTER}x": "abc"}

    assert changed_since(now(parts), 5) == []
    assert changed_since(now(parts), 4) == [TABLE]
    assert changed_since(now(parts), 2) == [PUBLICATION_PART, TABLE]


def test_new_publication_must_be_older_than_every_unpublished_transaction() -> None:
    """Only then has it had every row since; its table may have been added later."""
    other = {"publication other": "8:50", TABLE: "9:60"}
    assert changed_parts(BY_TABLE, now(other), horizon=61) == []
    assert changed_parts(BY_TABLE, now(other), horizon=(7 << 32) + 61) == []
    assert changed_parts(BY_TABLE, now(other), horizon=60) == [TABLE]
    assert changed_parts(BY_TABLE, now(other)) == ["publication other", TABLE]
    everything = {"publication other": "8:50", "all tables": "8:50"}
    assert changed_parts(BY_TABLE, now(everything), horizon=51) == []
    assert changed_parts(BY_TABLE, now(everything), horizon=50) == [
        "publication other",
        TABLE,
    ]


def test_change_is_detected_despite_checks_while_the_table_is_unpublished() -> None:
    """The table is removed, then the publication dropped, then both recreated."""
    outside, gone = now({PUBLICATION_PART: "1:2"}), now({})
    assert changed_parts(BY_TABLE, outside) == changed_parts(BY_TABLE, gone) == []

    known = remembered(remembered(BY_TABLE, outside), gone)

    assert changed_parts(known, now(BY_TABLE | {TABLE: "8:9"})) == [TABLE]
    assert changed_parts(known, now(BY_SCHEMA)) == [TABLE]


def test_table_rewrite_is_reported_only_if_the_columns_are_unchanged() -> None:
    old, other = "storage of public.outbox aa", "storage of public.outbox bb"
    assert changed_parts({old: "1"}, now({old: "2"})) == ["storage of public.outbox"]
    assert changed_parts({old: "1"}, now({other: "2"})) == []


def test_changed_row_filter_is_detected() -> None:
    """The horizon proves nothing about the rows that the old filter excluded."""
    filtered = BY_TABLE | {ROW_FILTER + "public.outbox": "md5"}

    assert has_same_filters(filtered, now(filtered))
    assert not has_same_filters(filtered, now(BY_TABLE))
    assert not has_same_filters(BY_TABLE, now(filtered))
    assert has_same_filters({}, now(filtered))


@pytest.mark.parametrize("listing", [TABLE, "all tables"])
@pytest.mark.parametrize(
    ("old_owner", "new_owner", "is_harmless"),
    [
        ("10 options", "11 options", True),
        ("10 options", "10 options", False),
        ("10 options", "11 others", False),
        (None, "11 options", False),
    ],
)
def test_only_a_new_owner_explains_a_new_version_of_the_publication(
    listing, old_owner, new_owner, is_harmless
):
    owner = OWNER + PUBLICATION_PART
    before = {PUBLICATION_PART: "1:2", listing: "1:2"}
    after = before | dict.fromkeys({PUBLICATION_PART, listing} - {TABLE}, "1:9")
    before |= {owner: old_owner} if old_owner else {}

    changed = changed_parts(before, now(after | {owner: new_owner}))

    assert (changed == []) is is_harmless


def test_new_owner_does_not_hide_that_a_table_was_removed_and_added_again():
    owner = OWNER + PUBLICATION_PART
    after = {PUBLICATION_PART: "1:9", TABLE: "8:9", owner: "11 options"}

    assert changed_parts(BY_TABLE | {owner: "10 options"}, now(after)) == [TABLE]


@pytest.mark.parametrize(
    ("before", "after", "is_changed"),
    [("", "", False), ("7 8", "8", False), ("", "7", True), ("7 8", "7 9", True)],
)
def test_only_a_newly_rewritten_partition_is_a_change(before, after, is_changed):
    name = f"{PARTITION_STORAGE}public.outbox"
    part = f"{name} 1234"

    changed = changed_parts(BY_TABLE | {part: before}, now(BY_TABLE | {part: after}))

    assert changed == [name] * is_changed
