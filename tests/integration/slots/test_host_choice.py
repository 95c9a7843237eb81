"""Among several hosts, walferry uses the one that the application writes to."""

import socket
from contextlib import closing

import pytest
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from slots.watch import Watch
from tests.integration.sources.test_two_primaries import listing, port_reached
from tests.relays.to_file import FileRelay
from tests.servers.postgres_copies import dump, restore, standby_of
from walferry_base.errors import ServerUnavailable
from walferry_base.postgres import Target, connect
from walferry_base.postgres.connecting import find_split_brains

pytestmark = pytest.mark.postgres

CRITICAL, UNKNOWN = 2, 3
READ_ONLY = "ALTER {} postgres SET default_transaction_read_only = on"


def jdbc(*ports, more=""):
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    url = f"jdbc:postgresql://{hosts}/postgres?user=postgres{more}"
    return Target(dsn=SecretStr(url))


async def run(server, statement):
    async with await connect(Target(dsn=SecretStr(server.dsn()))) as connection:
        await connection.run(statement)


async def test_check_reads_the_primary_or_says_that_it_did_not(private_postgres, slots):
    primary = private_postgres("15")
    await run(primary, "SELECT pg_create_physical_replication_slot('full', true)")
    check = "check", "-c", "1B", "--sample", "0"
    with closing(standby_of(primary)) as standby:
        standby.start()
        ports = standby.port, primary.port
        for more in ("", "&targetServerType=primary", "&targetServerType=any"):
            assert await slots(jdbc(*ports, more=more), *check) == CRITICAL
        for target in (
            jdbc(*reversed(ports), more="&targetServerType=secondary"),
            jdbc(standby.port),
        ):
            assert await slots(target, *check) == 0
            assert "standby" in slots.out

        primary.stop()
        assert await slots(jdbc(*ports), *check) == UNKNOWN


async def test_silent_first_host_leaves_time_for_the_next(private_postgres, slots):
    server = private_postgres("15")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        target = jdbc(silent.getsockname()[1], server.port, more="&connectTimeout=60")

        assert await slots(target, "check", "-t", "8s", "--sample", "0") == 0


@pytest.mark.parametrize("kind", ["plain", "pooled", "replication", "read-only role"])
async def test_connections_follow_a_blue_green_switch(private_postgres, kind):
    blue, green = private_postgres("15"), private_postgres("18")
    dsn = listing(blue.dsn(), blue.port, green.port)
    target = Target(dsn=SecretStr(dsn), may_be_pooled=kind == "pooled")
    replication = kind == "replication"
    if kind == "read-only role":
        for server in (blue, green):
            await run(server, READ_ONLY.format("ROLE"))

    async with await connect(target, replication=replication) as old:
        assert old.info.port == blue.port
        await run(blue, READ_ONLY.format("DATABASE"))
        assert await find_split_brains(target) == []
        with pytest.raises(ServerUnavailable):
            await old.run("SELECT 1")
    async with await connect(target, replication=replication) as new:
        assert new.info.port == green.port

    green.stop()
    with pytest.raises(ServerUnavailable):
        await port_reached(dsn)


async def test_only_server_stays_usable_when_it_is_read_only(private_postgres):
    server = private_postgres("15")
    await run(server, READ_ONLY.format("DATABASE"))
    dsn = make_conninfo(server.dsn(), target_session_attrs="read-write")

    async with await connect(Target(dsn=SecretStr(dsn))) as connection:
        assert await connection.row("SHOW transaction_read_only") == ("off",)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_running_relay_and_watch_move_to_green(
    private_postgres, source_of, tmp_path, kind
):
    blue, green = private_postgres("15"), private_postgres("15")
    source = await source_of("15", server=blue)
    dsn = listing(source.dsn, blue.port, green.port)
    overrides = {
        "CDC_SOURCE": kind,
        "CDC_POSTGRES__DSN": dsn,
        "CDC_ALARMS__INTERVAL_S": "1",
    }
    shop = FileRelay(source=source, path=tmp_path / "events", overrides=overrides)
    on_green, watch = shop.on(green).source, Watch(Target(dsn=SecretStr(dsn)))
    await shop.succeeds("init", "--yes")
    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(await source.insert_event())
        before = await watch.poll()
        await run(green, f"CREATE DATABASE {source.database}")
        restore(green, on_green.dsn, dump(blue, source.dsn))
        await source.execute(
            f"ALTER DATABASE {source.database} SET default_transaction_read_only = on"
        )
        event = await on_green.insert_event()
        await on_green.disconnect()

        await relay.shows("walferry_healthy", 0)
        await shop.succeeds("recover", "--yes")
        await shop.has(event, deadline_s=60)

    after = await watch.poll()
    assert after.reading.server.started_at != before.reading.server.started_at
