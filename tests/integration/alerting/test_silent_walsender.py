"""The relay waits for a silent walsender that works, and people hear of the delay."""

import signal
import time
from contextlib import asynccontextmanager

import pytest
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from cdc.table.catalog.server import Walsender, is_working
from tests.integration.alerting.test_processes import RESUMED, STOPPED, heard
from tests.relays.to_file import FileRelay
from tests.servers import postgres
from tests.servers.proxy import Direction
from tests.servers.receiver import Receiver
from tests.waiting import eventually
from walferry_base.postgres import Target, connect

pytestmark = pytest.mark.postgres

TWICE_THE_LIMIT_S = 8.0
END_WALSENDER = """
SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = %s
"""


@pytest.fixture
async def shop(source_of, tmp_path, chat):
    relay = FileRelay(source=await source_of("18"), path=tmp_path / "events")
    relay.overrides |= {
        "TMPDIR": str(tmp_path),
        "CDC_STATUS_INTERVAL_S": "0.3",
        "CDC_ALARMS__NOTIFY": chat.url,
        "CDC_ALARMS__INTERVAL_S": "0.2",
        "CDC_ALARMS__PAGE_AFTER_S": "5",
    }
    await relay.succeeds("init", "--yes")
    return relay


@asynccontextmanager
async def impatient(shop, **changes):
    relay = shop.process(**changes)
    relay.program = "tests.relays.short_silence"
    async with relay:
        await relay.streaming()
        await shop.has(await shop.source.insert_event())
        yield relay


def was_cut(relay):
    return "no data from the server" in relay.stderr


@pytest.mark.slow
async def test_working_walsender_is_awaited_with_an_alarm(shop, chat):
    """A lock stands in for a large job. It also blocks the search for events."""
    source = shop.source
    await source.execute(
        "CREATE TYPE mood AS ENUM ('calm'); ALTER TABLE outbox ADD m mood"
    )
    async with impatient(shop) as relay:
        async with await postgres.connect(source.dsn) as blocker:
            await source.execute(
                "BEGIN; INSERT INTO outbox (aggregatetype, aggregateid, type, m)"
                " VALUES ('order', '1', 'Placed', 'calm')"
            )
            await blocker.execute("BEGIN; LOCK pg_enum")
            await source.execute("COMMIT")
            until = time.monotonic() + TWICE_THE_LIMIT_S

            await eventually(lambda: heard(chat) and time.monotonic() > until, 40)
            assert len(shop.ids()) == 1

        await eventually(lambda: len(shop.ids()) == 2 and RESUMED in heard(chat), 30)

    assert not was_cut(relay)
    assert heard(chat) == [STOPPED, RESUMED]


@pytest.mark.slow
async def test_stream_that_fails_in_one_direction_is_cut(shop, proxy):
    """The walsender gets our status updates, so it stays, and has work now and then."""
    source = shop.source
    between = await proxy(*source.host_and_port)
    async with impatient(shop, CDC_POSTGRES__DSN=source.dsn_through(between)) as relay:
        between.strand(Direction.TO_CLIENT)
        written = []

        async def write_until_cut():
            written.append(await source.insert_event())
            return was_cut(relay)

        await eventually(write_until_cut, 30)
        await shop.has(*written, deadline_s=40)


@pytest.mark.slow
async def test_relay_that_waits_for_its_former_session_raises_the_alarm(
    shop, chat, proxy
):
    source = shop.source
    between = await proxy(*source.host_and_port)
    async with impatient(shop, CDC_POSTGRES__DSN=source.dsn_through(between)) as relay:
        between.strand()
        waiting = await source.insert_event()

        await eventually(lambda: "former session" in str(chat.bodies), 45)
        assert heard(chat)[0] == STOPPED
        assert (await relay.get("/readyz"))[0] == 503

        await source.execute(END_WALSENDER, source.slot)
        await shop.has(waiting)
        await eventually(lambda: heard(chat)[-1] == RESUMED)


@pytest.mark.slow
async def test_former_leader_that_stands_by_for_another_pages_nobody(shop, chat):
    source = shop.source
    async with Receiver().listening() as receiver:
        shop.overrides |= {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}
        async with shop.process() as first:
            await first.streaming()
            async with shop.process() as second:
                await second.standing_by()
                first.signal(signal.SIGSTOP)
                await source.execute(END_WALSENDER, source.slot)
                await second.streaming()
                first.signal(signal.SIGCONT)
                await first.standing_by()
                until = time.monotonic() + TWICE_THE_LIMIT_S

                await eventually(lambda: time.monotonic() > until)

    assert heard(chat) == []


async def test_process_without_a_wait_event_works_only_if_it_is_visible(source_of):
    source = await source_of("18")
    role = f"blind_{source.database}"
    await source.execute(f"CREATE ROLE {role} LOGIN")
    idle = Walsender(await source.value("SELECT pg_backend_pid()"), "")
    try:
        for user in ("postgres", role):
            dsn = SecretStr(make_conninfo(source.dsn, user=user))
            async with await connect(Target(dsn=dsn)) as connection:
                running = Walsender(connection.info.backend_pid, "")
                assert await is_working(connection, running)
                assert not await is_working(connection, idle)
    finally:
        await source.execute(f"DROP ROLE {role}")
