"""walferry gets the application's URL, which leads to a pooler that ignores options."""

import asyncio
from contextlib import AsyncExitStack

import psycopg
import pytest
import typer.main
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from cdc.cli.command import app as cdc_app
from cdc.errors import ExitCode
from cdc.settings.loading import validated
from cdc.sources.slot.queries.unread import UnreadEvents, is_drained
from cdc.wiring import relay_of
from slots.catalog import create_slot
from slots.cli.command import app as slots_app
from tests.relays.harness import Relay
from tests.relays.process import program
from tests.servers.pgbouncer import IGNORING_OPTIONS, passing_replication, pgbouncer
from tests.servers.postgres_copies import standby_of
from tests.servers.receiver import Receiver
from tests.waiting import eventually
from walferry.inbox import Inbox
from walferry_base.errors import ServerRefused
from walferry_base.lsn import ZERO
from walferry_base.postgres import Target, connect
from walferry_base.postgres.connecting import connect_pooled

pytestmark = pytest.mark.postgres

POOL_SIZE = 6
WITHOUT_DSN = {
    "cdc consumers",
    "cdc demo",
    "cdc runbook",
    "cdc test-alarm",
    "slots test-alarm",
}

# The source also reveals a setting that was restored, but would not be after a kill.
# PgBouncer itself sets the ones that it tracks for each client.
SESSION = """
SELECT concat_ws(' ', name, setting, CASE WHEN name NOT IN
           ('application_name', 'client_encoding', 'DateStyle', 'TimeZone')
           THEN source END)
  FROM pg_settings
 WHERE source <> 'default'
   AND name NOT IN ('transaction_isolation', 'transaction_read_only')
 UNION ALL SELECT 'lock ' || objid FROM pg_locks
            WHERE locktype = 'advisory' AND pid = pg_backend_pid()
 UNION ALL SELECT 'prepared ' || statement FROM pg_prepared_statements
 UNION ALL SELECT 'cursor ' || name FROM pg_cursors WHERE is_holdable
 UNION ALL SELECT 'slot ' || slot_name FROM pg_replication_slots
            WHERE active_pid = pg_backend_pid()
"""


async def application_sessions(dsn):
    """Return the state that the application finds in any of the pool's sessions."""
    found = set()
    # PgBouncer 1.18 leaves a client without a name the name of the previous one.
    dsn = make_conninfo(dsn, application_name="shop")
    async with AsyncExitStack() as stack:
        for _ in range(POOL_SIZE):  # each open transaction occupies another session
            connection = await psycopg.AsyncConnection.connect(dsn)
            await stack.enter_async_context(connection)
            found |= {fact async for (fact,) in await connection.execute(SESSION)}
    return found


def pooler(source, **settings):
    size = {"default_pool_size": POOL_SIZE}
    return pgbouncer(source.dsn, **IGNORING_OPTIONS | size | settings)


@pytest.fixture
async def receiver():
    """The HTTP sink keeps its position and its parked events in Postgres."""
    async with Receiver().listening() as listening:
        yield listening


def relay_at(dsn, source, receiver, **settings):
    sink = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}
    return Relay(source=source, overrides={"CDC_POSTGRES__DSN": dsn} | sink | settings)


async def delivers(relay, receiver):
    """Start the relay, see an event arrive, and kill the relay; return the id."""
    async with relay.process() as process:
        await process.streaming()
        event = await relay.source.insert_event()
        await eventually(lambda: event in receiver.ids, what="the event arrives")

        async def is_healthy():
            return (await relay.cdc("status"))[0] == 0

        await eventually(is_healthy, 60, what="`cdc status` sees the relay")
        await process.kill()
    return event


async def with_old_inbox_and_time_zone(source):
    await source.execute(f"ALTER DATABASE {source.database} SET TimeZone = -9")
    await source.execute(Inbox.create_table())
    # Pruning then takes enough batches for psycopg to prepare its statement.
    await source.execute(
        "ALTER TABLE walferry_inbox SET (fillfactor = 10); INSERT INTO walferry_inbox"
        " SELECT 'billing', n, '2020-01-01' FROM generate_series(1, 50000) n"
    )


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_no_command_changes_the_applications_sessions(
    source_of, receiver, tmp_path, kind
):
    source = await source_of()
    await with_old_inbox_and_time_zone(source)
    slot, other, ran = f"{source.slot}_a", f"{source.slot}_b", {"cdc run", "cdc status"}
    async with pooler(source) as pooled, passing_replication(pooled, source.dsn) as dsn:
        before = await application_sessions(pooled)
        relay = relay_at(
            dsn, source, receiver, CDC_SOURCE=kind, CDC_OUTBOX__DELAYED="true"
        )

        async def run(line, *codes):
            name, *arguments = line.split()
            module = name if name == "walferry" else f"{name}.cli"
            settings = relay.settings(DATABASE_URL=dsn)
            found, out, err = await program(module, arguments, settings, 90)
            assert found in (codes or [0]), f"{line}: {out}{err}"
            assert await application_sessions(pooled) == before, line
            ran.add(f"{name} {arguments[0]}")

        await run("cdc check", ExitCode.REQUIREMENT)
        await run("cdc init --yes")
        await run(f"slots create {slot} --yes")
        event = await delivers(relay, receiver)
        assert await application_sessions(pooled) == before
        await source.slot_at_rest()
        for line in (
            "cdc init --upgrade --yes",
            "cdc check",
            "cdc config",
            f"cdc trace {event}",
            "cdc parked list",
            "cdc delayed list",
            f"cdc replay --id {event} --yes",
            "cdc recover --yes",
            "cdc adopt --accept-losses --yes",
            "cdc prune --keep 1h --yes",
            f"slots copy {slot} {other} --yes",
            f"slots advance {slot} now --yes",
            "slots list --sample 0",
            f"slots show {slot} --sample 0",
            f"slots why {slot} --sample 0",
            f"slots watch {slot} --once",
            f"slots drop {other} --yes",
            "walferry inbox parked",
            "walferry inbox retry billing",
            "walferry inbox prune",
        ):
            await run(line)
        await run(f"slots check {slot} --sample 0", 0, 1)  # may warn about the server
        await run(f"slots drop {slot} --yes")
        await run("cdc resnapshot --all --yes", 0 if kind == "slot" else ExitCode.USAGE)
        await run("walferry inbox discard billing 1", ExitCode.USAGE)
        new = "polling" if kind == "slot" else "slot"
        await run(f"cdc switch {new} --yes")
        relay.overrides["CDC_SOURCE"] = new
        await run("cdc destroy --force --yes")
        # An audit needs a sink that can be read back.
        file = str(tmp_path / "events")
        relay.overrides |= {"CDC_SINK": "jsonl", "CDC_JSONL__PATH": file}
        await source.execute("TRUNCATE outbox")
        await run("cdc init --yes")
        async with relay.process() as process:
            await process.streaming()
            await source.execute(
                "INSERT INTO outbox (aggregatetype, aggregateid, type)"
                " VALUES ('customer', '42', 'Joined')"
            )
            await run("cdc erase customer 42 --yes")
            assert await process.stop() == 0
        await run("cdc audit")

    assert ran | WITHOUT_DSN >= {
        f"{name} {command}"
        for name, app in (("cdc", cdc_app), ("slots", slots_app))
        for command in typer.main.get_command(app).commands
    }


async def test_replication_is_refused_on_a_shared_session(source_of, receiver):
    source = await source_of()
    await source.create_outbox()
    async with pooler(source, ignore_startup_parameters="options,replication") as dsn:
        before = await application_sessions(dsn)
        relay = relay_at(dsn, source, receiver)

        _, remedy = await relay.stops(ExitCode.REQUIREMENT)

        assert await application_sessions(dsn) == before
    assert "CDC_POSTGRES__DSN" in remedy


async def test_temporary_slots_stay_out_of_the_pool(source_of):
    source = await source_of()
    await source.create_outbox()
    async with pooler(source) as pooled, passing_replication(pooled, source.dsn) as dsn:
        before = await application_sessions(pooled)
        slot = {"name": source.slot, "publication": source.publication}
        config = relay_of(validated({"postgres": {"dsn": dsn}, "slot": slot}))
        async with await connect(Target(dsn=SecretStr(dsn))) as connection:
            with pytest.raises(ServerRefused, match="session"):
                await create_slot(connection, f"{source.slot}_a", temporary=True)

        assert await is_drained(config, ZERO)
        unread = UnreadEvents(config)
        try:
            await unread.search(ZERO)
            assert not unread.lacks_slot
            assert await application_sessions(pooled) == before
            await source.insert_event()

            async def is_found():
                await unread.search(ZERO)
                return unread.oldest_at_s

            await eventually(is_found, what="the search finds the event")
        finally:
            await unread.close()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_small_session_pool_is_enough(source_of, receiver, kind):
    source = await source_of()
    async with pooler(source, pool_mode="session", default_pool_size=4) as dsn:
        relay = relay_at(dsn, source, receiver, CDC_SOURCE=kind)

        await relay.succeeds("init", "--yes")
        await relay.succeeds("init", "--upgrade", "--yes")

    relay.overrides["CDC_POSTGRES__DSN"] = source.dsn
    await delivers(relay, receiver)


@pytest.mark.parametrize("scope", ["ROLE CURRENT_USER IN DATABASE", "DATABASE"])
async def test_read_only_default_is_overridden_as_on_a_direct_connection(
    source_of, receiver, scope
):
    source = await source_of()
    await relay_at(source.dsn, source, receiver).succeeds("init", "--yes")
    await source.execute(
        f"ALTER {scope} {source.database} SET default_transaction_read_only = on"
    )
    async with pooler(source) as pooled, passing_replication(pooled, source.dsn) as dsn:
        before = await application_sessions(pooled)
        target, write = Target(dsn=SecretStr(dsn)), "DELETE FROM public.outbox"

        async with relay_at(dsn, source, receiver).process() as process:
            await process.streaming()
            event = await source.insert_event()
            await eventually(lambda: event in receiver.ids, what="the event arrives")
            await process.kill()
        async with await connect(target) as connection:
            await connection.run(write)
            await connection.run(f"{write} WHERE type = %s", ["any"])
            for statement in "BEGIN", write, "COMMIT", "BEGIN READ ONLY":
                await connection.run(statement)
            with pytest.raises(ServerRefused, match="read-only"):
                await connection.run(write)
        # Polling and the mover of delayed events respect the default.
        async with await connect_pooled(target) as connection:
            with pytest.raises(ServerRefused, match="read-only"):
                await connection.run(write)

        assert await application_sessions(pooled) == before


async def test_standby_that_is_read_only_by_default_can_be_read(private_postgres):
    server = private_postgres(settings={"default_transaction_read_only": "on"})
    with await asyncio.to_thread(standby_of, server) as standby:
        async with (
            pgbouncer(standby.dsn(), **IGNORING_OPTIONS) as dsn,
            await connect(Target(dsn=SecretStr(dsn))) as connection,
        ):
            assert await connection.row("SELECT pg_is_in_recovery()") == (True,)
