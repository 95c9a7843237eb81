"""While a synchronous standby is away, commands name it, and leave no lock behind."""

import asyncio

import pytest
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr
from structlog.testing import capture_logs

from cdc.delayed.mover import Mover
from cdc.delayed.table_mover import BATCH_ROWS
from cdc.relay.lock import alongside
from cdc.runtime.relay_states import State
from cdc.runtime.runtime_state import RuntimeState
from slots.catalog import synchronous
from slots.catalog.export import create_slot_with_snapshot
from tests.integration.delayed.test_mover import config_of
from tests.integration.retention.conftest import PARTITIONED
from tests.integration.retention.pruning import HOUR, INSERT, certain, count, pruned
from tests.integration.retention.test_background import pruning
from tests.integration.sources.slot.test_visible_commits import waiting_commit
from tests.relays.delayed import DelayedRelay
from tests.relays.process import program
from tests.servers.postgres import OUTBOX
from tests.servers.synchronous_standby import NAME, SynchronousStandby
from tests.versions import with_oldest_and_newest
from tests.waiting import eventually
from walferry_base.errors import ServerUnavailable, SlotNotReady
from walferry_base.postgres import Connection, Target, connect
from walferry_base.postgres.connecting import connect_pooled

pytestmark = pytest.mark.postgres

WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

COMMANDS = [
    # The relay's source, if it has run, and the command.
    (None, "init --yes"),
    ("slot", "init --upgrade --yes"),
    ("slot", "switch polling --yes"),
    ("slot", "prune --keep 1s --yes"),
    ("slot", "delayed cancel reminder --yes"),
    ("slot", "destroy --force --yes"),
    ("polling", "switch slot --yes"),
    ("polling", "replay --unproven --yes"),
]


@pytest.fixture
async def source_with_standby(private_postgres, source_of):
    """Make databases on one server, whose standby a test can stall."""
    settings = {"synchronous_standby_names": NAME, "max_replication_slots": "20"}
    server = private_postgres("18", settings=settings)
    async with SynchronousStandby(server.dsn()) as standby:
        yield lambda: source_of("18", "pgoutput", server=server), standby


@pytest.fixture
def short_limits(monkeypatch):
    monkeypatch.setattr(synchronous, "_COMMIT_LIMIT_S", 2)
    monkeypatch.setattr(Connection, "limit_s", 6)


@pytest.mark.parametrize("major", with_oldest_and_newest("18"))
@pytest.mark.parametrize("opened", [connect, connect_pooled])
@pytest.mark.usefixtures("short_limits")
async def test_any_role_can_try_a_commit_and_no_slot_shows_it(
    private_postgres, source_of, major, opened
):
    server = private_postgres(major, settings={"synchronous_standby_names": NAME})
    async with SynchronousStandby(server.dsn()) as standby:
        source = await source_of(major, "pgoutput", server=server)
        await source.execute("CREATE ROLE plain LOGIN; CREATE PUBLICATION other")
        await source.execute(
            "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", source.slot
        )
        target = Target(dsn=SecretStr(make_conninfo(source.dsn, user="plain")))
        async with await opened(target) as connection:
            await synchronous.require_commit(connection)
            with standby.stalled():
                with pytest.raises(ServerUnavailable, match=NAME):
                    await synchronous.require_commit(connection)
                assert await source.value(WAITING) == 0

        assert not await source.fetch(
            "SELECT FROM pg_logical_slot_peek_binary_changes(%s, NULL, NULL,"
            " 'proto_version', '1', 'publication_names', 'other', 'messages', 'true')"
            " WHERE get_byte(data, 0) = ascii('M')",
            source.slot,
        )


@pytest.mark.slow
@pytest.mark.timeout(400)
async def test_commands_name_the_standby_and_work_once_it_is_back(
    source_with_standby, tmp_path
):
    """They run side by side, because each waits for 15 s."""
    new_source, standby = source_with_standby
    shops = []
    for number, (kind, _) in enumerate(COMMANDS):
        source = await new_source()
        shop = DelayedRelay(source=source, path=tmp_path / str(number))
        shops.append(shop)
        if kind:
            shop.overrides["CDC_SOURCE"] = kind
            await source.execute(OUTBOX)
            await source.execute("ALTER TABLE outbox DROP IF EXISTS txid")
            await shop.succeeds("init", "--yes")
            await shop.run_once(1)
            await shop.schedule(after_s=3600)
            await source.execute("UPDATE outbox_delayed SET due_name = 'reminder'")

    async def run_all():
        return await asyncio.gather(
            *(
                program("cdc.cli", command.split(), shop.settings(), 100)
                for shop, (_, command) in zip(shops, COMMANDS, strict=True)
            )
        )

    with standby.stalled():
        for command, (code, out, err) in zip(COMMANDS, await run_all(), strict=True):
            assert code, (command, out)
            assert NAME in err, (command, err)
        assert await source.value(WAITING) == 0

    for command, (code, _, err) in zip(COMMANDS, await run_all(), strict=True):
        assert code == 0, (command, err)


@pytest.mark.usefixtures("short_limits")
async def test_no_partition_is_locked_for_a_drop(source_with_standby):
    new_source, standby = source_with_standby
    source = await new_source()
    await source.execute(PARTITIONED)
    await source.execute(
        "CREATE TABLE outbox_old PARTITION OF outbox"
        " FOR VALUES FROM ('2001-01-01') TO ('2002-01-01')"
    )
    position = await certain(source)

    with standby.stalled():
        with pytest.raises(ServerUnavailable, match=NAME):
            await pruned(source, position)
        assert await count(source) == 0

    assert (await pruned(source, position)).dropped == ["outbox_old"]


async def fails_twice(logs, event):
    def reasons():
        return [log["reason"] for log in logs if log["event"] == event]

    await eventually(lambda: len(reasons()) > 1, 60)
    assert all(NAME in reason for reason in reasons()), reasons()


@pytest.mark.slow
@pytest.mark.usefixtures("short_limits")
async def test_retention_leaves_only_one_session_waiting(source_with_standby):
    new_source, standby = source_with_standby
    source = await new_source()
    await source.create_outbox()
    await source.execute(INSERT, "2 hours", 5)
    position = await certain(source)

    with capture_logs() as logs, standby.stalled():
        async with pruning(source, HOUR, lambda: position):
            await fails_twice(logs, "prune_failed")
        assert await source.value(WAITING) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("short_limits")
async def test_mover_leaves_only_one_session_waiting(source_with_standby, tmp_path):
    new_source, standby = source_with_standby
    shop = DelayedRelay(source=await new_source(), path=tmp_path / "events")
    await shop.succeeds("init", "--yes")
    await shop.schedule(3 * BATCH_ROWS)
    runtime = RuntimeState()
    runtime.enter(State.STREAMING)

    with capture_logs() as logs, standby.stalled():
        async with alongside(Mover(config_of(shop), runtime).run()):
            await fails_twice(logs, "delayed_move_failed")
        assert await shop.source.value(WAITING) == 1


async def test_new_slot_names_the_standby_of_a_commit_in_its_way(source_with_standby):
    new_source, standby = source_with_standby
    source = await new_source()
    await source.execute(OUTBOX)
    target = Target(dsn=SecretStr(source.dsn))

    with standby.stalled():
        async with (
            waiting_commit(source),
            await connect(target, replication=True) as replication,
            await connect(target) as connection,
        ):
            with pytest.raises(SlotNotReady) as refusal:
                await create_slot_with_snapshot(
                    replication, connection, source.slot, plugin="pgoutput", timeout_s=1
                )
    assert NAME in refusal.value.hint
