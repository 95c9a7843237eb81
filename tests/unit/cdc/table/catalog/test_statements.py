import asyncio

from cdc.outbox import TableName
from cdc.sources.slot.setup.init import plan
from cdc.table.catalog import statements
from cdc.table.catalog.source_config import SourceConfig

ODD = TableName('We.ird "Sch"', "Out,box*")
DEFAULT_GROUPS = (("id",), ("aggregatetype",), ("aggregateid",), ("payload",))


def init_statements(config):
    return [one for step in asyncio.run(plan(None, config)).steps for one in step.sql]


def wanted(
    *,
    plugin: str = "pgoutput",
    groups: tuple[tuple[str, ...], ...] = DEFAULT_GROUPS,
) -> SourceConfig:
    return SourceConfig(
        slot="o'slot",
        plugin=plugin,
        publication='Pub"1',
        tables=(TableName("public", "outbox"), ODD),
        required_columns=groups,
    )


def test_publication_precedes_slot_and_names_are_quoted() -> None:
    table, odd_table, publication, slot = init_statements(wanted())

    assert 'CREATE TABLE IF NOT EXISTS "public"."outbox" (' in table
    assert odd_table.startswith('CREATE SCHEMA IF NOT EXISTS "We.ird ""Sch"""; ')
    assert 'CREATE TABLE IF NOT EXISTS "We.ird ""Sch"""."Out,box*" (' in odd_table
    assert publication == (
        'CREATE PUBLICATION "Pub""1" FOR TABLE "public"."outbox",'
        ' "We.ird ""Sch"""."Out,box*"'
        " WITH (publish = 'insert', publish_via_partition_root = true);"
    )
    create = "pg_catalog.pg_create_logical_replication_slot('o''slot', 'pgoutput'"
    assert f"{create}, failover => true); ELSE PERFORM {create});" in slot


def test_default_table_has_expected_columns() -> None:
    body = (
        statements.create_table(ODD).partition("(\n")[2].partition(",\n    UNIQUE")[0]
    )
    columns = tuple((line.split()[0],) for line in body.splitlines())

    assert columns[-3:] == (("created_at",), ("txid",), ("seq",))
    assert statements.fits_default_columns(wanted(groups=columns))


def test_wal2json_needs_no_publication() -> None:
    assert not any(
        "PUBLICATION" in text for text in init_statements(wanted(plugin="wal2json"))
    )


def test_table_with_custom_columns_is_not_created() -> None:
    first, second, *_ = init_statements(wanted(groups=(("event_id",),)))

    assert first.startswith("-- public.outbox must already exist")
    assert second.startswith("-- ")


def test_any_alternative_column_name_may_match_the_default_table() -> None:
    assert statements.fits_default_columns(wanted(groups=(("old_id", "id"),)))
    assert not statements.fits_default_columns(wanted(groups=(("a", "b"), ("id",))))


def test_plugin_list_is_not_one_quoted_string() -> None:
    assert statements.allow_plugin("wal2json") == (
        "ALTER SYSTEM SET output_plugin_libraries = pgoutput, test_decoding, wal2json;"
        " then, separately: SELECT pg_reload_conf();"
    )


def test_allowing_a_plugin_keeps_the_plugins_already_allowed() -> None:
    assert statements.allow_plugin("wal2json", ["pgoutput", "decoder-bufs"]) == (
        "ALTER SYSTEM SET output_plugin_libraries ="
        " pgoutput, test_decoding, 'decoder-bufs', wal2json;"
        " then, separately: SELECT pg_reload_conf();"
    )


def test_row_filter_survives_column_list_removal() -> None:
    assert statements.publish_all_columns("p", TableName("s", "t"), "(a > 1)") == (
        'BEGIN; ALTER PUBLICATION "p" DROP TABLE "s"."t";'
        ' ALTER PUBLICATION "p" ADD TABLE "s"."t" WHERE ((a > 1)); COMMIT;'
    )


def test_replication_grant_fits_the_server() -> None:
    assert statements.grant_replication("re lay", has_rds_role=True) == (
        'GRANT rds_replication TO "re lay";'
    )
    assert statements.grant_replication("re lay", has_rds_role=False) == (
        'ALTER ROLE "re lay" REPLICATION;'
    )
