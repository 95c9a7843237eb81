"""Changes in Postgres 19 that affect a relay."""

import asyncio
import re
import time
lazy from collections.abc import Awaitable, Callable

import pytest

from cdc.check_result import Status
from cdc.sources.slot.setup.init import init
from tests.integration.table.requirements.stage import Stage
from tests.relays.process import RelayProcess, cdc, environment
from tests.servers.postgres import OUTBOX, Source
from tests.waiting import eventually
from walferry_base.postgres import connect
lazy from cdc.local import LocalPostgres

pytestmark = [pytest.mark.postgres, pytest.mark.matrix]


@pytest.fixture(params=["19"])
async def source(
    request: pytest.FixtureRequest,
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
) -> Source:
    """A database of a server with the default ``wal_level``."""
    server = await asyncio.to_thread(
        private_postgres, request.param, settings={"wal_level": "replica"}
    )
    return await source_of(request.param, "pgoutput", server=server)


async def test_relay_runs_with_wal_level_replica(source: Source) -> None:
    """The server enables logical decoding when the first logical slot is created."""
    stage = Stage(source)
    found = await stage.finding("postgres.wal_level")
    assert (found.status, "replica" in found.detail) == (Status.OK, True)

    await init(stage.target, stage.wanted())

    assert await source.value("SHOW effective_wal_level") == "logical"
    assert await stage.unmet() == []
    async with RelayProcess(environment(source, CDC_SINK="jsonl")) as relay:
        await relay.streaming()
        written = await source.insert_event()
        await eventually(lambda: written.encode() in relay.stdout, what="the event")
        assert await relay.stop() == 0


async def test_server_shuts_down_promptly_despite_frozen_consumer(
    source: Source,
) -> None:
    """Before 19 it waits for ``wal_sender_timeout``, a minute by default."""
    await source.create_outbox()
    stage = Stage(source)
    line = await connect(stage.target, replication=True)
    try:
        await line.execute(
            f"START_REPLICATION SLOT {source.slot} LOGICAL 0/0 (proto_version '1',"
            f" publication_names '{source.publication}')".encode()
        )
        await source.insert_event()
        await source.disconnect()
        began = time.monotonic()

        await asyncio.to_thread(source.server.stop, "fast")

        assert time.monotonic() - began < 30
    finally:
        await line.close()


async def test_remedy_restores_an_outbox_excluded_by_an_except_clause(
    source: Source,
) -> None:
    await source.execute("CREATE PUBLICATION walferry FOR ALL TABLES")
    await source.execute(OUTBOX)
    await source.create_slot()
    stage = Stage(source)
    assert (await stage.finding("publication.exceptions")).status is Status.WARNING
    await source.execute(
        "ALTER PUBLICATION walferry SET ALL TABLES EXCEPT (TABLE outbox)"
    )

    found = await stage.finding("publication.covers")
    assert found.status is Status.FAILURE
    await stage.run(found.remedy)

    assert await stage.unmet() == []


@pytest.mark.parametrize("command", [["check"], ["init", "--yes"], ["init", "--print"]])
async def test_printed_remedy_keeps_the_other_exceptions_and_the_sequences(
    source: Source, command: list[str]
) -> None:
    await source.execute(OUTBOX)
    await source.execute(
        'CREATE TABLE second (LIKE outbox); CREATE TABLE "Visits" (n int);'
        ' CREATE TABLE child () INHERITS ("Visits"); CREATE PUBLICATION walferry FOR'
        ' ALL TABLES EXCEPT (TABLE outbox, second, ONLY "Visits"), ALL SEQUENCES'
    )
    settings = environment(
        source, CDC_SINK="jsonl", CDC_OUTBOX__TABLES="public.outbox,public.second"
    )

    _, out, err = await cdc(*command, settings=settings)
    for remedy in re.findall("ALTER PUBLICATION [^;]*;", out + err):
        await source.execute(remedy)

    published = await source.fetch("SELECT tablename FROM pg_publication_tables")
    names = {row["tablename"] for row in published}
    assert names & {"outbox", "second", "child", "Visits"} == {
        "outbox",
        "second",
        "child",
    }
    assert await source.value("SELECT puballsequences FROM pg_publication")
