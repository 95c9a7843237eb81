"""Several ``cdc init`` start at once, as the init containers of a deployment do."""

import asyncio

import pytest
from pydantic import SecretStr

from cdc.table.requirements.turn import turn
from tests.relays.harness import Relay
from tests.relays.process import cdc
from tests.servers.receiver import Receiver
from tests.waiting import eventually
from walferry_base.postgres import Target

pytestmark = pytest.mark.postgres

COMMANDS = 4


@pytest.fixture
async def receiver():
    """The HTTP sink keeps its position and its parked events in Postgres."""
    async with Receiver().listening() as listening:
        yield listening


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        ("slot", ()),
        pytest.param("polling", (), marks=pytest.mark.slow),
        pytest.param("slot", ("--upgrade",), marks=pytest.mark.slow),
    ],
)
async def test_all_succeed_and_create_each_object_once(
    source_of, receiver, kind, arguments
):
    source = await source_of()
    relay = Relay(
        source=source,
        overrides={
            "CDC_SOURCE": kind,
            "CDC_SINK": "http",
            "CDC_HTTP_SINK__URL": receiver.url,
            "CDC_OUTBOX__DELAYED": "true",
        },
    )

    results = await asyncio.gather(
        *(
            cdc("init", "--yes", *arguments, settings=relay.settings(), deadline_s=120)
            for _ in range(COMMANDS)
        )
    )

    assert [code for code, _, _ in results] == [0] * COMMANDS, results
    lines = [line for _, out, _ in results for line in out.splitlines()]
    created = [line for line in lines if " created" in line]
    assert len(set(created)) == len(created) > 0
    event = await source.insert_event()
    async with relay.process() as process:
        await process.streaming()
        await eventually(lambda: event in receiver.ids, what="the event arrives")


async def test_turn_that_the_server_has_ended_passes_on(source_of):
    source = await source_of()
    target = Target(dsn=SecretStr(source.dsn))

    async with turn(target):
        assert await source.value(
            "SELECT pg_terminate_backend(pid) FROM pg_locks"
            " JOIN pg_database d ON d.oid = database"
            " WHERE locktype = 'advisory' AND datname = current_database()"
        )
        async with asyncio.timeout(60), turn(target):
            pass
