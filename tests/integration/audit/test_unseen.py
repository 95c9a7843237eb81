"""Commands say what they could not see, and their remedies fit the server."""

import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.audit.stage import UNHEALTHY, ask, status_when
from tests.relays.process import program
from tests.relays.to_file import FileRelay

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
