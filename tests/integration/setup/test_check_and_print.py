"""What passes ``cdc check`` runs, also when a DBA has run the printed SQL."""

import asyncio
import re
import subprocess
from dataclasses import replace

import pytest

from cdc.settings.loading import validated
from cdc.table.catalog.tables import read_tables
from cdc.table.snapshot.query import outbox_table
from cdc.table.snapshot.sample import read_sample
from cdc.wiring import relay_of
from tests.relays.process import RelayProcess
from tests.released.capture import CUSTOM_SINK
from tests.servers.postgres import OUTBOX
from walferry_base.postgres import connect

pytestmark = pytest.mark.postgres

PUBLISHED = "walferry_events_published_total"


async def insert(project, aggregate_type, table="outbox"):
    await project.sql(
        f"INSERT INTO {table} (aggregatetype, aggregateid, type, payload) VALUES (%s,"
        " '7', 'Placed', '1')",
        aggregate_type,
    )


async def as_dba(project, script):
    command = ["psql", "-Xq", "-v", "ON_ERROR_STOP=1", project.source.dsn]
    await asyncio.to_thread(
        subprocess.run, command, input=script, text=True, check=True, timeout=60
    )


async def test_one_check_reports_every_missing_column_and_an_unsupported_payload_type(
    project,
):
    """The payload column has type ``oid``, which refers to a Postgres large object."""
    await project.sql(
        "CREATE TABLE outbox (id int, aggregate_id text, event_type text, payload oid)"
    )

    failures = await project.check("failure")

    assert re.findall(r"COLUMNS__(\w+=\w+)", failures["outbox.columns"]) == [
        "KEY=aggregate_id",
        "TYPE=event_type",
        "AGGREGATE_TYPE=COLUMN",
    ]
    assert "large object" in failures["outbox.types"]


async def test_check_warns_of_column_types_that_alter_published_values(project):
    await project.sql(
        "CREATE TABLE outbox (id bytea, aggregatetype text, aggregateid char(9), type"
        " jsonb, payload text, headers text);"
        "INSERT INTO outbox VALUES ('a', 'order', '7', '1', '24601')"
    )

    await project.sql("ALTER TABLE outbox ADD at bigint DEFAULT 1790000000")
    project.settings["CDC_OUTBOX__COLUMNS__TIMESTAMP"] = "at"

    found = (await project.check("warning"))["outbox.types"]

    for words in (
        "hex digits",
        "padded",
        "quotes",
        "large objects",
        "not sent",
        "1970",
    ):
        assert words in found


@pytest.mark.kafka
async def test_sampled_rows_are_checked_against_the_broker(project, kafka, topic):
    project.settings |= {
        "CDC_SINK": "kafka",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
    }
    await project.cdc("init")
    await insert(project, topic)
    await project.sql("UPDATE outbox SET payload = to_jsonb(repeat('x', 2000000))")
    await insert(project, "order eu")

    failures = await project.check("failure")

    assert "order eu" in failures["outbox.sample"]
    assert "2000002 bytes" in failures["outbox.sample"]
    assert f"outbox.event.{topic} does not exist" in failures["kafka.topic"]
    project.settings |= {"CDC_ON_REFUSED": "park", "CDC_KAFKA__CREATE_TOPICS": "true"}
    await project.cdc("init")
    assert await project.check("failure") == {}


@pytest.mark.parametrize("remedy", ["parked park", "adopt --accept-gap"])
async def test_check_fails_after_a_stop_until_the_remedy_is_run(project, remedy):
    await project.cdc("init")
    await project.sql("ALTER TABLE outbox ALTER aggregatetype DROP NOT NULL")
    await insert(project, None)
    await project.cdc("run", code=5)

    stop = (await project.check("failure"))["relay.last_stop"]
    assert "NULL" in stop
    (command,) = re.findall(rf"cdc ({remedy} [\w/-]+)", stop)
    await project.cdc(*command.split())

    assert await project.check("failure") == {}
    async with RelayProcess(project.settings) as relay:
        await project.source.insert_event()
        await relay.shows(PUBLISHED, 1)
        assert await project.check("failure") == {}


async def test_bad_row_is_found_before_a_stopped_relay_reaches_it(project):
    await project.cdc("init")
    await project.sql("ALTER TABLE outbox ALTER aggregatetype DROP NOT NULL")
    async with RelayProcess(project.settings) as relay:
        await relay.streaming()
        await relay.stop()

    await insert(project, None)

    assert list(await project.check("failure")) == ["outbox.sample"]


@pytest.mark.usefixtures("plain_role")
@pytest.mark.parametrize("source_kind", ["slot", "polling"])
async def test_printed_sql_is_all_that_an_unprivileged_role_needs(
    project, tmp_path, source_kind
):
    """The sink stores its position in Postgres, and there is no schema public."""
    (tmp_path / "own.py").write_text(CUSTOM_SINK)
    await project.sql("DROP SCHEMA public")
    project.settings |= {
        "CDC_SOURCE": source_kind,
        "CDC_SINK": "own:Sink",
        "CDC_OUTBOX__TABLES": "app.outbox",
        "CDC_ON_REFUSED": "park",
        "CDC_RETENTION__KEEP_S": "7d",
    }

    await as_dba(project, await project.cdc("init", "--print"))

    assert await project.check("failure") == {}
    assert {"outbox.sample", "outbox.retention"} <= (await project.check("ok")).keys()
    async with RelayProcess(project.settings) as relay:
        await relay.streaming()
        await insert(project, "order", "app.outbox")
        await relay.shows(PUBLISHED, 1)


async def test_printed_sql_runs_without_a_dsn(project):
    await as_dba(project, await project.cdc("init", "--print", CDC_POSTGRES__DSN=""))

    assert await project.check("failure") == {}


async def test_first_snapshot_requires_select(project, plain_role):
    await project.sql(f"{OUTBOX}; ALTER ROLE {plain_role} REPLICATION")

    assert "outbox.sample" in await project.check("warning")
    failures = await project.check("failure", CDC_SNAPSHOT="outbox")
    await project.sql(failures["outbox.sample"].partition(" -> ")[2])

    assert "outbox.sample" in await project.check("ok", CDC_SNAPSHOT="outbox")


async def test_upgrade_adds_the_columns_without_a_rewrite_or_a_broker(project):
    await project.source.create_outbox()
    await insert(project, "order")
    file = "SELECT pg_relation_filenode('outbox')"
    before = await project.source.value(file)

    assert "upgraded" in await project.cdc("init", "--upgrade", CDC_SINK="kafka")
    await insert(project, "order")

    assert await project.source.value(file) == before
    assert await project.source.value(
        "SELECT array_agg(seq ORDER BY txid) FROM outbox"
    ) == [0, 1]
    assert "up to date" in await project.cdc("init", "--upgrade")


@pytest.mark.usefixtures("plain_role")
async def test_upgrade_without_ownership_prints_sql_for_the_owner_to_run(project):
    await project.sql(OUTBOX)

    (command,) = re.findall(
        "`cdc (.*)`", await project.cdc("init", "--upgrade", code=3)
    )
    await as_dba(project, await project.cdc(*command.split()))

    assert "up to date" in await project.cdc("init", "--upgrade", "--print")


@pytest.mark.usefixtures("plain_role")
async def test_existing_table_is_set_up_by_a_dba_running_the_printed_sql(project):
    await project.sql(
        'CREATE SCHEMA "A%s"; CREATE TABLE "A%s".events (id serial, data json)'
    )

    await as_dba(project, await project.cdc("init", "--table", "events", "--print"))
    await project.sql("""INSERT INTO "A%s".events VALUES (1, '[5]')""")

    assert "value   [5]" in await project.cdc("init", "--table", "events", "--yes")
    async with RelayProcess(project.settings) as relay:
        await relay.shows(PUBLISHED, 1)


async def test_check_samples_rows_unsorted_if_sorting_them_is_too_slow(project):
    await project.sql(OUTBOX)
    await project.sql(
        "INSERT INTO outbox (aggregatetype, aggregateid, type)"
        " SELECT 'order', n, 'Placed' FROM generate_series(1, 2) n"
    )
    config = relay_of(validated(project.settings))
    async with await connect(config.target) as connection:
        (table,) = await read_tables(connection, config.source.tables, "")
        outbox = replace(
            outbox_table(table, config.source, config.mapping),
            row_filter="pg_sleep((aggregateid::int - 1) * 60) IS NOT NULL",
        )

        (row,) = await read_sample(
            connection, outbox, config.mapping, rows=1, limit_s=2
        )

    assert row.event.key == b"1"


async def test_upgrade_also_sets_up_an_empty_database(project):
    await project.cdc("init", "--upgrade")

    assert {"slot.exists", "postgres.track_commit_timestamp"} <= (
        await project.check("ok")
    ).keys()
