"""Each situation has one remedy, and a recovery ends with one summary."""

import asyncio
import json

import pytest
from aiohttp import web

from tests.integration.audit.stage import UNHEALTHY, status_when
from tests.integration.recovery.test_status import start_once
from tests.relays.harness import OPERATOR, Relay
from tests.relays.terminal import Terminal
from tests.relays.to_file import FileRelay
from tests.servers.postgres import connect
from tests.servers.postgres_copies import dump, restore
from tests.servers.receiver import Receiver
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


@pytest.fixture
async def shop(source_of, tmp_path):
    return FileRelay(source=await source_of("18"), path=tmp_path / "events")


@pytest.fixture
async def receiver():
    async with Receiver().listening() as listening:
        yield listening


def to(receiver):
    return {"CDC_NAME": "shop", "CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}


@pytest.mark.parametrize("has_terminal", [True, False])
async def test_summary_says_everything_once_and_without_a_log(shop, has_terminal):
    await start_once(shop)
    await shop.source.execute("ALTER TABLE outbox DROP txid, DROP seq")
    await shop.source.drop_slot()
    for topic in "order", "invoice", "not a topic":
        await shop.source.insert_event(topic, key=topic)
    command = "recover", "--yes", "--park"

    if has_terminal:
        async with Terminal(*command, settings=shop.settings()) as terminal:
            code, text = await terminal.exited(), terminal.text
    else:
        code, text, log = await shop.cdc(*command)
        assert log == ""

    assert (code, len(shop.ids())) == (0, 2)
    facts = "2 events published", "approximate", "cdc parked", "was no slot"
    assert [text.count(fact) for fact in facts] == [1, 1, 1, 1]


async def test_wait_is_explained_once_while_it_lasts(source_of, receiver):
    relay = Relay(source=await source_of("18"), overrides=to(receiver))
    await start_once(relay)
    await relay.source.drop_slot()
    missed = await relay.source.insert_event()
    is_up = False

    async def respond(_request):
        return None if is_up else web.Response(status=503)

    receiver.respond = respond
    async with Terminal("recover", "--yes", settings=relay.settings()) as terminal:
        await terminal.shows("Warning:")
        status = json.loads(await relay.output("status", "--json", code=UNHEALTHY))
        is_up = True
        assert await terminal.exited() == 0

    assert (terminal.text.count("Warning:"), receiver.ids) == (1, [missed])
    assert "cdc recover" not in json.dumps(status["problems"])


async def test_relay_that_recovers_by_itself_names_no_command(
    private_postgres, source_of, tmp_path
):
    """An open transaction delays its new slot, and any other on the same server."""
    source = await source_of("18", server=private_postgres("18"))
    shop = FileRelay(source=source, path=tmp_path / "events")
    shop.overrides["CDC_ON_SLOT_LOSS"] = "resnapshot"
    await start_once(shop)
    await shop.source.drop_slot()
    missed = await shop.source.insert_event()
    async with await connect(shop.source.dsn) as blocker:
        await blocker.execute("BEGIN; SELECT pg_current_xact_id()")
        async with shop.process() as process:
            await eventually(shop.source.slot_row, 30)
            status = await status_when(
                shop, lambda status: status["state"] == "resnapshot", UNHEALTHY
            )
            await blocker.execute("COMMIT")
            await process.streaming()

    assert shop.ids() == [missed]
    assert len(status["problems"]) == 1
    assert "cdc " not in json.dumps(status["problems"]) + process.stderr


async def copied(relay, old, new, source_of):
    """Move a relay's database to another server by dump."""
    target = await source_of("15", server=new)
    script = await asyncio.to_thread(dump, old, relay.source.dsn)
    await asyncio.to_thread(restore, new, target.dsn, script)
    relay.source = target


@pytest.mark.parametrize("is_readable", [True, False])
async def test_polling_accounts_for_every_promised_event(
    private_postgres, source_of, receiver, tmp_path, is_readable
):
    server, settings = private_postgres("15"), {"CDC_SOURCE": "polling"}
    relay = FileRelay(
        source=await source_of("15", server=server),
        path=tmp_path / "events",
        overrides=settings,
    )
    settings |= {} if is_readable else to(receiver)
    await start_once(relay)
    for _ in range(3):
        await relay.source.insert_event()
    await copied(relay, server, server, source_of)

    result = json.loads(await relay.succeeds("recover", "--yes", "--json"))

    counts = [result[name] for name in ("events", "published", "queued")]
    assert counts == ([3, 3, 0] if is_readable else [3, 0, 3])


async def test_new_server_has_one_remedy_which_asks_for_wal_level_first(
    private_postgres, source_of, tmp_path
):
    old, new = (
        private_postgres("15"),
        private_postgres("15", settings={"wal_level": "replica"}),
    )
    relay = FileRelay(
        source=await source_of("15", server=old), path=tmp_path / "events"
    )
    await start_once(relay)
    await copied(relay, old, new, source_of)

    _, remedy = await relay.stops()
    status = await relay.output("status", "--json", code=UNHEALTHY)
    pruned = await relay.output("prune", "--keep", "1h", "--yes", code=OPERATOR)
    stored = relay.position()
    code, plan, error = await relay.cdc("recover", "--yes")

    assert remedy in [problem["remedy"] for problem in json.loads(status)["problems"]]
    assert "cdc recover" in remedy
    assert "cdc recover" in pruned
    assert (code, plan, relay.position()) == (3, "", stored)
    assert "ALTER SYSTEM SET wal_level" in error
