from dataclasses import replace

import pytest

from cdc.check_result import CheckResult, Status
from cdc.outbox import TableName
from cdc.sources.slot.verification.publication_coverage import coverage
from cdc.table.catalog.source_config import SourceConfig
from cdc.table.catalog.tables import Table

OUTBOX = TableName("public", "outbox")
ID = ["id", "", "uuid", "true"]
TOPIC = ["topic", "", "text", "true"]
GENERATED = ["g", "s", "text", "false"]
GOOD = Table(
    schema="public",
    name="outbox",
    oid=16400,
    kind="r",
    persistence="p",
    root=None,
    leaves_outside_wal=[],
    column_rows=[ID, TOPIC, GENERATED],
    identity="d",
    has_publication=True,
    inserts=True,
    changes=False,
    via_root=True,
    is_listed=True,
    is_published=True,
    row_filter=None,
)


def judged(
    table: Table,
    *,
    plugin: str = "pgoutput",
    version: int = 180006,
    groups: tuple[tuple[str, ...], ...] = (("id",), ("topic",)),
) -> list[CheckResult]:
    wanted = SourceConfig(
        slot="walferry",
        plugin=plugin,
        publication="walferry",
        tables=(OUTBOX,),
        required_columns=groups,
    )
    return list(coverage([table], wanted, version, existing=[]))


def failures(found: list[CheckResult]) -> list[str]:
    return [each.name for each in found if each.status is Status.FAILURE]


def test_published_table_passes() -> None:
    assert {each.status for each in judged(GOOD)} == {Status.OK}


def test_any_one_of_the_alternative_column_names_suffices() -> None:
    assert failures(judged(GOOD, groups=(("g", "gone", "id"),))) == []


def test_check_fails_if_none_of_the_alternative_columns_is_published() -> None:
    found = judged(GOOD, groups=(("old", "new"),))

    assert failures(found) == ["outbox.columns"]
    assert "old or new" in found[1].detail


@pytest.mark.parametrize(
    ("generated", "plugin", "version", "expected"),
    [
        ("s", "pgoutput", 140023, "outbox.columns"),
        ("s", "pgoutput", 170010, "outbox.columns"),
        ("s", "pgoutput", 180006, "publication.columns"),
        ("s", "wal2json", 150020, None),
        ("v", "pgoutput", 180006, "outbox.columns"),
        ("v", "wal2json", 180006, "outbox.columns"),
    ],
)
def test_generated_columns_satisfy_the_mapping_only_if_published(
    generated: str, plugin: str, version: int, expected: str | None
) -> None:
    table = replace(GOOD, column_rows=[ID, TOPIC, ["g", generated, "text", "false"]])
    found = judged(table, plugin=plugin, version=version, groups=(("g",),))

    assert failures(found) == ([expected] if expected else [])


def test_remedy_removes_column_list_and_sets_option() -> None:
    hidden = ["topic", "", "text", "false"]
    table = replace(GOOD, column_rows=[ID, hidden, GENERATED])
    found = judged(table, groups=(("g",),))[-1]

    assert "DROP TABLE" in found.remedy
    assert "publish_generated_columns = stored" in found.remedy


def test_publication_is_ignored_for_wal2json() -> None:
    table = replace(GOOD, has_publication=False, is_published=False)

    assert not any(
        "publication" in each.name for each in judged(table, plugin="wal2json")
    )


def test_missing_publication_is_reported_once() -> None:
    table = replace(
        GOOD,
        has_publication=False,
        inserts=None,
        is_published=False,
    )

    assert failures(judged(table)) == ["publication.exists"]


def test_missing_table_gets_no_publication_remedy() -> None:
    table = replace(GOOD, oid=None, has_publication=False, is_published=False)

    missing = next(one for one in judged(table) if one.name == "publication.exists")

    assert missing.remedy == "`cdc init` creates it"


def test_partitioned_table_is_reported_only_for_publish_via_partition_root() -> None:
    table = replace(
        GOOD,
        kind="p",
        via_root=False,
        is_published=False,
    )

    assert failures(judged(table)) == ["publication.via_root"]


def test_update_blocked_by_publication_is_reported() -> None:
    found = judged(replace(GOOD, changes=True, identity="n"))

    warned = [each.name for each in found if each.status is Status.WARNING]
    assert warned == ["outbox.replica_identity"]


def test_postgres_19_all_tables_publication_may_have_exceptions() -> None:
    table = replace(GOOD, all_tables=True)

    assert [each.name for each in judged(table) if each.remedy] == [
        "publication.all_tables"
    ]
    assert [each.name for each in judged(table, version=190000) if each.remedy] == [
        "publication.all_tables",
        "publication.exceptions",
    ]


@pytest.mark.parametrize(
    ("others", "all_sequences", "kept"),
    [
        ([], False, ""),
        ([["a", "B"]], True, ' EXCEPT (TABLE ONLY "a"."B"), ALL SEQUENCES'),
    ],
)
def test_remedy_for_an_excluded_outbox_keeps_the_rest(others, all_sequences, kept):
    table = replace(
        GOOD,
        all_tables=True,
        all_sequences=all_sequences,
        is_published=False,
        exceptions=[["public", "outbox"], *others],
    )

    (remedy,) = (
        each.remedy for each in judged(table) if each.name == "publication.covers"
    )

    assert remedy == f'ALTER PUBLICATION "walferry" SET ALL TABLES{kept};'


def test_unlogged_table_is_no_reason_to_redefine_an_all_tables_publication():
    table = replace(GOOD, all_tables=True, is_published=False, persistence="u")

    assert failures(judged(table)) == ["outbox.logged"]
