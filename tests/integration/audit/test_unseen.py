"""Commands say what they could not see, and their remedies fit the server."""

import asyncio

import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.audit.stage import (
    NOT_FOUND,
    UNHEALTHY,
    ask,
    deliver,
    insert,
    status_when,
)
from tests.relays.delayed import DelayedRelay
from tests.relays.harness import Relay
from tests.relays.process import program
from tests.relays.to_file import FileRelay
from tests.servers.postgres_copies import standby_of
from tests.servers.receiver import Receiver
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


@pytest.fixture
def relay_on(private_postgres, source_of, tmp_path):
    async def make(kind="slot", **settings):
        server = private_postgres("18", settings=settings)
        shop = FileRelay(
            source=await source_of("18", "pgoutput", server=server),
            path=tmp_path / "events",
            overrides={"CDC_SOURCE": kind},
        )
        await shop.succeeds("init", "--yes")
        await shop.source.execute("CREATE ROLE nagios LOGIN IN ROLE pg_read_all_data")
        return shop, {
            "CDC_POSTGRES__DSN": make_conninfo(shop.source.dsn, user="nagios")
        }

    return make


@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_status_needs_to_see_the_leader_and_a_writable_database(relay_on, kind):
    shop, as_monitor = await relay_on(kind)
    async with shop.process() as relay:
        await relay.streaming()

        status = await ask(shop, "status", code=UNHEALTHY, **as_monitor)
        (problem,) = status["problems"]
        await shop.source.execute(problem["remedy"])
        await status_when(shop, lambda status: status["leader"], **as_monitor)

        await shop.source.execute(
            f"ALTER DATABASE {shop.source.database}"
            " SET default_transaction_read_only = on"
        )
        assert "read-only" in await shop.output("status", code=UNHEALTHY)


@pytest.mark.parametrize(
    "restriction",
    [
        "REVOKE SELECT ON outbox_delayed FROM PUBLIC",
        "ALTER TABLE outbox_delayed ENABLE ROW LEVEL SECURITY",
    ],
)
async def test_trace_reports_delayed_events_that_it_cannot_read(
    source_of, tmp_path, restriction
):
    source = await source_of("18", "pgoutput")
    shop = DelayedRelay(source=source, path=tmp_path / "events")
    await shop.succeeds("init", "--yes")
    (delayed,) = await shop.schedule(after_s=3600)
    (pending,) = await insert(source, 1)
    await source.execute(f"CREATE ROLE {source.slot} LOGIN REPLICATION")
    await source.execute("GRANT SELECT ON outbox, outbox_delayed TO PUBLIC")
    await source.execute(restriction)
    shop.overrides["CDC_POSTGRES__DSN"] = make_conninfo(source.dsn, user=source.slot)

    assert not (await ask(shop, "trace", pending))["problems"]
    (problem,) = (await ask(shop, "trace", delayed, code=3))["problems"]
    await source.execute(problem["remedy"])

    (event,) = (await ask(shop, "trace", delayed))["events"]
    assert event["state"] == "delayed"


async def test_remedy_for_a_position_behind_row_security_works(source_of):
    source = await source_of("18", "pgoutput")
    async with Receiver().listening() as receiver:
        sink = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}
        shop = Relay(source=source, overrides=sink)
        await shop.succeeds("init", "--yes")
        await source.execute(
            f"CREATE ROLE {source.slot} LOGIN REPLICATION IN ROLE pg_read_all_data"
        )
        await source.execute("ALTER TABLE walferry_position ENABLE ROW LEVEL SECURITY")
        as_role = {"CDC_POSTGRES__DSN": make_conninfo(source.dsn, user=source.slot)}

        refusal = await shop.output("recover", code=3, **as_role)
        await source.execute(refusal.partition("; ")[2])

        await shop.succeeds("recover", **as_role)


async def test_recover_says_that_it_found_no_position_to_judge(shop, tmp_path):
    await deliver(shop)

    here = await ask(shop, "recover")
    elsewhere = await ask(shop, "recover", CDC_JSONL__PATH=str(tmp_path / "other"))

    assert (len(here["unknown"]), len(elsewhere["unknown"])) == (0, 1)


async def test_audit_and_trace_say_that_they_read_a_standby(relay_on):
    primary, _ = await relay_on()
    with standby_of(primary.source.server, hot_standby_feedback="on") as server:
        shop = primary.on(server)
        shop.path = primary.path.with_name("second")
        init = asyncio.create_task(shop.succeeds("init", "--yes"))

        async def has_slot():
            await primary.source.execute("SELECT pg_log_standby_snapshot()")
            return init.done()

        await eventually(has_slot, 60)
        await init
        async with shop.process() as relay:
            await relay.streaming()
            await shop.has(*await insert(primary.source, 1))
            assert await relay.stop() == 0
        await shop.source.execute("SELECT pg_wal_replay_pause()")
        await shop.source.disconnect()
        (unseen,) = await insert(primary.source, 1)

        assert "standby" in (await ask(shop, "audit"))["scope"]
        assert "standby" in await shop.output("trace", unseen, code=NOT_FOUND)


async def test_percentage_without_a_known_limit_is_not_ok(relay_on):
    _, as_monitor = await relay_on()
    check = ["check", "-c", "80%", "--sample", "0", "--limit", "no_wal_limit=off"]

    unknown, _, _ = await program("slots.cli", check, as_monitor)
    known, out, _ = await program(
        "slots.cli", check, as_monitor | {"SLOTS_DISK": "9GB"}
    )

    assert (unknown, known) == (1, 0)
    assert "pg_monitor" in out


@pytest.mark.parametrize("sign", ["setting", "role"])
async def test_managed_server_gets_no_alter_system(relay_on, sign):
    shop, settings = await relay_on(allow_alter_system=str(sign == "role"))
    if sign == "role":
        await shop.source.execute("CREATE ROLE rds_superuser")

    _, of_cdc, _ = await shop.cdc("check", CDC_ALARMS__DISK="21GB", **settings)
    _, of_slots, _ = await program(
        "slots.cli", ["check", "--sample", "0", "--limit", "disk=21GB"], settings
    )

    for out in (of_cdc, of_slots):
        assert "max_slot_wal_keep_size to 10240" in out
        assert "ALTER SYSTEM" not in out


async def test_resnapshot_without_a_second_walsender_keeps_the_slot(relay_on):
    shop, _ = await relay_on(max_wal_senders="1")
    await shop.run_once(1)
    await shop.source.slot_at_rest()

    code, _, err = await shop.cdc("resnapshot", "--all", "--yes")

    assert code != 0
    assert "max_wal_senders" in err
    assert await shop.source.slot_row() is not None
    assert shop.position().recovery.unfinished is None
