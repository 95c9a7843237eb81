"""A schema per tenant: the work grows with the number of tables, not with its square.

Work is what the server counts, so that the speed of the machine does not matter.
"""

import asyncio
import re
from collections import Counter
from dataclasses import replace

import pytest
from pydantic import SecretStr

from cdc.outbox import TableName
from cdc.position import Identity, Position
from cdc.retention.other_relays import other_relays
from cdc.table.catalog.children import read_unlisted_children
from cdc.table.catalog.identity import read_catalog
from cdc.table.catalog.partitions import read_partitions
from cdc.table.catalog.server_state import read_publication
from cdc.table.catalog.source_config import SourceConfig
from cdc.table.catalog.tables import read_tables
from cdc.table.requirements.upgrade import pending_upgrade
from tests.integration.sources.polling.relays import polling_relay
from tests.waiting import eventually
from walferry_base.lsn import ZERO
from walferry_base.postgres import Target, connect

pytestmark = pytest.mark.postgres

CATALOG_ROWS = """
SELECT relname::text, seq_tup_read + coalesce(idx_tup_fetch, 0)
  FROM pg_stat_xact_sys_tables WHERE schemaname = 'pg_catalog'
"""
OTHER_SESSIONS = """
SELECT count(*) FROM pg_stat_activity
 WHERE datname = current_database() AND application_name LIKE 'walferry%%'
"""


def tenants(count):
    return tuple(TableName(f"tenant{n}", "outbox") for n in range(count))


async def catalog_rows_read(connection, work):
    """Count the rows that ``work`` reads per catalog, minus the counting itself."""

    async def nothing():
        pass

    await work()  # fills the session's caches
    overhead = await _rows_read(connection, nothing)
    return await _rows_read(connection, work) - overhead


async def _rows_read(connection, work):
    async with connection.transaction():
        before = Counter(dict(await connection.rows(CATALOG_ROWS)))
        await work()
        return Counter(dict(await connection.rows(CATALOG_ROWS))) - before


@pytest.mark.parametrize("version", ["15", "18"])
async def test_catalog_queries_read_few_rows_per_table(
    private_postgres, source_of, version
):
    # In a reused database, the plans would depend on the tests that ran before.
    source = await source_of(version, server=private_postgres(version))
    tables = tenants(1000)
    config = SourceConfig(
        slot=source.slot,
        plugin="pgoutput",
        publication=source.slot,
        tables=tables,
        required_columns=(),
    )
    identity = Identity(
        system_id="", timeline=1, database="", slot="own", plugin="pgoutput"
    )
    position = Position(name="own", term=1, epoch=0, end_lsn=ZERO, identity=identity)
    async with await connect(Target(dsn=SecretStr(source.dsn))) as connection:
        # The worst statistics: the catalog has pages, and was analyzed without rows.
        await connection.run(
            "CREATE TABLE public.gone (); CREATE PUBLICATION gone FOR TABLE public.gone"
        )
        await connection.run("DROP PUBLICATION gone")
        # Any partition in the database raises the estimates of recursive queries.
        await connection.run(
            "CREATE TABLE public.parts (n int) PARTITION BY LIST (n);"
            " CREATE TABLE public.part PARTITION OF public.parts DEFAULT"
        )
        await connection.run("ANALYZE pg_catalog.pg_publication_rel")
        await connection.run(
            "".join(
                f"CREATE SCHEMA {one.schema}; CREATE TABLE {one} (id int PRIMARY KEY);"
                for one in tables
            )
            + f"CREATE PUBLICATION {source.slot} FOR TABLE {','.join(map(str, tables))}"
        )
        await connection.rows(
            "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", [source.slot]
        )

        async def all_tables():
            found = await read_tables(connection, tables, source.slot)
            assert all(table.is_published for table in found)
            assert not (await read_publication(connection, config)).outside
            await read_publication(connection, replace(config, publication="missing"))
            await read_catalog(connection, config)
            assert not await read_unlisted_children(connection, tables)
            assert len(await pending_upgrade(connection, config)) == len(tables) + 1

        async def one_table():
            (table,) = await read_tables(connection, tables[:1], source.slot)
            assert len(await read_partitions(connection, table.oid)) == 1
            assert len(await other_relays(connection, table, position)) == 1

        for_all = await catalog_rows_read(connection, all_tables)
        for_one = await catalog_rows_read(connection, one_table)

    assert len(tables) < for_all.total() < 60 * len(tables), (for_all, for_one)
    assert for_one.total() < len(tables) / 2, for_one


async def test_polling_scans_only_the_tables_that_a_transaction_wrote_to(
    source_of, tmp_path
):
    source, tables = await source_of("18"), tenants(70)
    relay = polling_relay(source=source, path=tmp_path / "events")
    listed = {"CDC_OUTBOX__TABLES": ",".join(map(str, tables))}
    await source.execute("".join(f"CREATE SCHEMA {one.schema};" for one in tables))
    await relay.succeeds("init", "--yes", **listed)
    insert = (
        "INSERT INTO {} (aggregatetype, aggregateid, type)"
        " VALUES ('order', '1', 'Placed') RETURNING id::text"
    )
    # The last tables stay empty, and the others are written in reverse order.
    ids = [
        await source.value(insert.format(one))
        for one in reversed(tables[:60])
        for _ in range(5)
    ]

    async with relay.process(**listed) as running:
        await relay.has(*ids, deadline_s=60)
        assert await running.stop() == 0

    async def has_reported():
        return await source.value(OTHER_SESSIONS) == 0

    await eventually(has_reported, 20, what="the end of the relay's sessions")
    scans = await source.value(
        "SELECT max(seq_scan + idx_scan) FROM pg_stat_user_tables"
        " WHERE relname = 'outbox'"
    )
    assert relay.ids() == ids
    assert scans < len(ids) / 2


async def test_init_and_check_warn_of_a_small_lock_table(
    private_postgres, source_of, tmp_path
):
    small = {"max_connections": "20", "max_prepared_transactions": "0"}
    server = private_postgres(settings=small | {"max_locks_per_transaction": "10"})
    source, tables = await source_of("18", server=server), tenants(51)
    relay = polling_relay(source=source, path=tmp_path / "events")
    listed = {"CDC_OUTBOX__TABLES": ",".join(map(str, tables))}
    await source.execute("".join(f"CREATE SCHEMA {one.schema};" for one in tables))

    for command in ["init", "--yes"], ["check"]:
        code, out, err = await relay.cdc(*command, **listed)
        assert code == 0, out + err
        assert "204 locks" in out + err

    await source.execute(re.search("ALTER SYSTEM SET max_locks[^;]*", out)[0])
    await source.disconnect()
    await asyncio.to_thread(server.restart)
    assert "max_locks" not in await relay.succeeds("check", **listed)
