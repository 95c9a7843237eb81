"""What a standby relay does, and what it leaves to the leader."""

import signal
import time
from typing import Any, cast
from urllib.parse import quote
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.integration.audit.stage import passed
from tests.relays.process import RelayProcess, one_leads
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
lazy from tests.servers.postgres import Source

SLOT_WAIT, REQUIREMENT = 6, 3


@pytest.fixture
async def shop(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> FileRelay:
    source = await source_of()
    await source.create_outbox()
    return FileRelay(source=source, path=tmp_path / "events")


def told(relay: RelayProcess, event: str) -> list[str]:
    return [str(line.get("alarm")) for line in relay.log if line["event"] == event]


async def test_standby_does_not_block_vacuum_and_logs_little(shop: FileRelay) -> None:
    """One line when it starts to wait, and one when it takes over."""

    async def holds_nothing() -> bool:
        sessions = await shop.source.fetch(
            "SELECT backend_xmin, backend_xid, wait_event_type FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name = %s"
            " AND pid NOT IN (SELECT active_pid FROM pg_replication_slots"
            "                  WHERE active)",
            "walferry shop",
        )
        # Any query holds a snapshot for a moment, but a blocked one keeps it.
        if any(row["wait_event_type"] == "Lock" for row in sessions):
            pytest.fail(f"a query waits for a lock: {sessions}")
        assert len(sessions) >= 2
        held = {(row["backend_xmin"], row["backend_xid"]) for row in sessions}
        return held == {(None, None)}

    async with shop.process() as leader:
        await leader.streaming()
        async with shop.process() as standby:
            await standby.standing_by()
            await eventually(holds_nothing)
            assert await leader.stop() == 0
            await standby.streaming()
            await standby.logged(event="state")
            events = [line["event"] for line in standby.log]
            assert await standby.stop() == 0
    assert events == ["listening", "starting", "standby", "state"]


async def test_only_the_leader_raises_slot_alarms(
    shop: FileRelay,
) -> None:
    watched: dict[str, Any] = {
        "CDC_ALARMS__RETAINED": "0B:1B",
        "CDC_ALARMS__INTERVAL_S": "0.1",
    }
    async with shop.process(**watched) as leader:
        await leader.logged(event="alarm_raised", alarm="retained")
        async with shop.process(**watched) as standby:
            await standby.standing_by()
            assert await leader.metric("walferry_slots_poll_success") == 1

            async def shows_nothing() -> bool:
                return "walferry_slot" not in (await standby.get("/metrics"))[1]

            await eventually(shows_nothing)
            assert told(standby, "alarm_raised") == []

            assert await leader.stop() == 0
            await standby.logged(event="alarm_raised", alarm="retained")
            assert await standby.stop() == 0


async def test_only_the_leader_prunes(shop: FileRelay) -> None:
    retention = {"CDC_RETENTION__KEEP_S": "0.01", "CDC_RETENTION__INTERVAL_S": "0.05"}
    async with shop.process() as leader:
        await leader.streaming()
        await shop.has(await shop.source.insert_event())
        await passed(shop.source, shop.position)
        async with shop.process(**cast("Any", retention)) as standby:
            await standby.standing_by()
            since = time.monotonic()
            await eventually(lambda: time.monotonic() - since > 2.0)
            assert await shop.source.value("SELECT count(*) FROM outbox") == 1

            assert await leader.stop() == 0

            async def is_empty() -> bool:
                return not await shop.source.value("SELECT count(*) FROM outbox")

            await eventually(is_empty, 120.0)
            assert await standby.stop() == 0


async def test_dsn_sets_how_soon_a_frozen_leader_is_replaced(
    shop: FileRelay,
) -> None:
    """As in docs/production.md; by default the server would wait for a minute."""
    parts = conninfo_to_dict(shop.source.dsn)
    user, host = (quote(str(parts[name]), "") for name in ("user", "host"))
    address = f"postgresql://{user}@{host}:{parts['port']}/{shop.source.database}"
    settings: dict[str, Any] = {
        "CDC_POSTGRES__DSN": f"{address}?options=-c%20wal_sender_timeout%3D2s",
        # The frozen relay would keep a file locked.
        "CDC_JSONL__PATH": "-",
    }
    async with shop.process(**settings) as leader:
        await leader.streaming()
        async with shop.process(**settings) as standby:
            await standby.standing_by()
            leader.signal(signal.SIGSTOP)
            await standby.streaming(20.0)
            leader.signal(signal.SIGCONT)
            await leader.standing_by()
            assert await standby.stop() == 0
        await leader.streaming()
        assert await leader.stop() == 0


async def test_standby_exits_at_the_wait_limit(shop: FileRelay) -> None:
    async with shop.process() as leader:
        await leader.streaming()
        async with shop.process(CDC_SLOT__WAIT_S="2") as standby:
            assert await standby.exited(30.0) == SLOT_WAIT
        assert len(told(standby, "standby")) == 1
        assert "is led by pid" in standby.stderr
        assert "waited 2 s" in standby.stderr
        assert await leader.stop() == 0


async def test_misconfigured_relay_does_not_report_itself_as_a_ready_standby(
    shop: FileRelay,
) -> None:
    """Otherwise a rolling update would replace working relays with broken ones."""
    async with shop.process() as leader:
        await leader.streaming()
        async with shop.process(CDC_OUTBOX__TABLES="public.outbx") as wrong:
            assert await wrong.exited(30.0) == REQUIREMENT
        assert "outbx" in wrong.stderr
        unreachable: dict[str, Any] = {
            "CDC_SINK": "kafka",
            "CDC_KAFKA__BOOTSTRAP_SERVERS": "127.0.0.1:1",
        }
        async with shop.process(**unreachable) as cut_off:
            await cut_off.logged(event="retrying")
            assert (await cut_off.get("/readyz"))[0] == 503
        assert await leader.stop() == 0


async def test_command_that_needs_the_lock_says_to_stop_standbys_too(
    shop: FileRelay,
) -> None:
    async with shop.process() as leader:
        await leader.streaming()
        async with shop.process() as standby:
            await standby.standing_by()
            code, _out, err = await shop.cdc("resnapshot", "--yes")
            assert code == SLOT_WAIT
            assert "relay shop is already running: pid" in err
            assert "including standbys" in err
            assert "Deployment to 0 replicas" in err
            assert await standby.stop() == 0
        assert await leader.stop() == 0


async def test_two_relays_that_start_together_publish_one_first_snapshot(
    shop: FileRelay,
) -> None:
    await shop.source.drop_slot()
    there = [await shop.source.insert_event() for _ in range(20)]
    async with (
        shop.process(CDC_SNAPSHOT="outbox") as one,
        shop.process(CDC_SNAPSHOT="outbox") as other,
    ):
        await one_leads(one, other)
        after = await shop.source.insert_event()
        await shop.has(after)
        assert sorted(shop.ids()) == sorted([*there, after])
        for relay in (one, other):
            assert told(relay, "giving_up") == []
            assert await relay.stop() == 0


async def test_two_relays_run_one_resnapshot_for_a_lost_slot(
    shop: FileRelay,
) -> None:
    """The other one becomes a standby."""
    answer: dict[str, Any] = {"CDC_ON_SLOT_LOSS": "resnapshot"}
    await shop.run_once()
    await shop.source.drop_slot()
    missed = await shop.source.insert_event()
    async with shop.process(**answer) as one, shop.process(**answer) as other:
        await one_leads(one, other)
        await shop.has(missed, await shop.source.insert_event())
        assert len(shop.ids()) == len(set(shop.ids()))
        for relay in (one, other):
            assert told(relay, "giving_up") == []
            assert await relay.stop() == 0
