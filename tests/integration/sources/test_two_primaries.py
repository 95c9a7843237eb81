"""With two primaries, the newer timeline wins, unless a flag says otherwise."""

import asyncio
import json
import socket
from contextlib import closing, suppress

import pytest
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from tests.relays.harness import OPERATOR
from tests.relays.to_file import FileRelay
from tests.servers.postgres_copies import promote, standby_of
from walferry_base.errors import ServerUnavailable
from walferry_base.postgres import Target, connect

pytestmark = pytest.mark.postgres

UNHEALTHY = 8


def listing(dsn, *ports):
    return make_conninfo(
        dsn,
        host=",".join("127.0.0.1" for _ in ports),
        port=",".join(map(str, ports)),
        target_session_attrs="read-write",
    )


async def port_reached(dsn, **options):
    async with await connect(Target(dsn=SecretStr(dsn)), **options) as connection:
        return connection.info.port


@pytest.fixture(params=["slot", "polling"])
async def relays(request, private_postgres, source_of, tmp_path):
    """One relay that has run: on a primary, and on its standby."""
    primary = private_postgres("15")
    on_old = FileRelay(
        source=await source_of("15", server=primary),
        path=tmp_path / "events",
        overrides={
            "CDC_SOURCE": request.param,
            "CDC_ON_SLOT_LOSS": "resnapshot",
            "CDC_ALARMS__INTERVAL_S": "1",
        },
    )
    await on_old.succeeds("init", "--yes")
    await on_old.run_once(1)
    with closing(standby_of(primary)) as standby:
        standby.start()
        on_new = on_old.on(standby)
        yield on_old, on_new
        await on_new.source.disconnect()


async def test_running_relay_leaves_a_primary_that_nobody_has_stopped(relays):
    on_old, on_new = relays
    old, new = on_old.source.server, on_new.source.server
    both = {"CDC_POSTGRES__DSN": listing(on_old.source.dsn, old.port, new.port)}
    before = on_old.ids()
    async with on_old.process(**both) as relay:
        await relay.streaming()

        await asyncio.to_thread(promote, new)

        await on_new.has(event := await on_new.source.insert_event())
        remedy = (await relay.logged(alarm="split_brain"))["remedy"]
        assert str(old.port) in remedy
        assert str(new.port) not in remedy
        await relay.streaming()
        assert remedy in await on_old.output("status", code=UNHEALTHY, **both)
        assert "postgres.split_brain" in await on_old.output("check", "--json", **both)
        plan = json.loads(await on_old.succeeds("recover", "--json", **both))
        assert plan["steps"] == []
    assert on_new.ids() == [*before, event]


@pytest.mark.slow
async def test_only_the_flag_moves_a_relay_to_an_older_timeline(relays):
    """A single address leads to the old server, which could be a restored backup."""
    on_old, on_new = relays
    promote(on_new.source.server)
    await on_new.run_once(1)
    before, position = on_new.ids(), on_new.position()
    waiting = await on_old.source.insert_event()
    commands = ["recover", "recover --skip-missing", "adopt", "replay --unproven"]
    if position.polling.poll is None:
        commands.append("resnapshot --all")

    _, remedy = await on_old.stops()
    for command in commands:
        assert remedy in await on_old.output(*command.split(), "--yes", code=OPERATOR)
    assert (on_old.ids(), on_old.position()) == (before, position)

    await on_old.follow(remedy)

    later = await on_old.run_once(1)
    assert on_old.ids() == [*before, waiting, *later]
    assert on_old.position().identity.timeline == 1


async def test_connections_do_not_fall_back_while_the_new_primary_restarts(
    private_postgres,
):
    old = private_postgres("15")
    with closing(standby_of(old)) as new:
        new.start()
        both = listing(old.dsn(), old.port, new.port)
        assert await port_reached(both) == old.port
        promote(new)
        assert await port_reached(both, replication=True) == new.port

        new.stop()
        with pytest.raises(ServerUnavailable, match=str(new.port)):
            await port_reached(both)

        new.start()
        assert await port_reached(both) == new.port


async def test_silent_host_delays_only_the_first_connection(source_of):
    source = await source_of("18")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        both = listing(source.dsn, source.server.port, silent.getsockname()[1])

        for _ in range(3):
            assert await port_reached(both) == source.server.port

        silent.settimeout(0)
        attempts = 0
        with suppress(BlockingIOError):
            while True:
                silent.accept()[0].close()
                attempts += 1
    assert attempts == 1
