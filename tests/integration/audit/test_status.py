"""``cdc status`` tells the truth about running, blocked and dead relays."""

import re
import signal

import pytest

from cdc.local import PortLease
from tests.integration.audit.stage import UNHEALTHY, ask, run_as_printed, status_when
from tests.relays.process import program

pytestmark = pytest.mark.postgres


async def test_leader_standby_takeover_and_kill_are_shown_without_http(shop):
    async with shop.process(with_http=False) as first:
        await status_when(shop, lambda status: status["leader"])
        async with shop.process(with_http=False) as second:
            status = await status_when(shop, lambda status: status["standbys"])
            assert status["leader"]["pid"] == first.pid
            assert [one["pid"] for one in status["standbys"]] == [second.pid]
            assert status["delivery"] == "at_least_once"
            assert status["lag"]["wal_bytes"] is not None

            assert await first.stop() == 0
            status = await status_when(shop, lambda status: status["leader"])
            assert (status["leader"]["pid"], status["standbys"]) == (second.pid, [])
            assert status["last_stop"]["kind"] == "requested"

    await status_when(shop, lambda status: status["state"] == "stopped", UNHEALTHY)
    assert "no reason recorded" in (await shop.cdc("status"))[1]


async def test_dead_relay_shows_the_rejected_row_and_a_remedy_that_works(shop):
    await shop.source.insert_event("order \x1b[2J")
    async with shop.process(with_http=False) as relay:
        assert await relay.exited() == 5

    code, out, _ = await shop.cdc("status")

    assert code == UNHEALTHY
    assert r"order \x1b[2J" in out
    await run_as_printed(shop, re.search(r"cdc parked park [\w-]+", out)[0])
    async with shop.process():
        status = await status_when(shop, lambda s: s["parked_events"] == 1, UNHEALTHY)
    assert status["state"] == "streaming"


async def test_lost_slot_is_named_although_no_relay_saw_it(shop):
    await shop.run_once()
    await shop.source.drop_slot()

    status = await ask(shop, "status", code=UNHEALTHY)

    assert "cdc resnapshot" in status["problems"][-1]["remedy"]
    assert "start it with" not in str(status["problems"])


async def test_relay_that_waits_for_its_broker_is_not_reported_as_stopped(shop):
    with PortLease() as closed:
        kafka = {
            "CDC_SINK": "kafka",
            "CDC_KAFKA__BOOTSTRAP_SERVERS": f"127.0.0.1:{closed.port}",
        }
        async with shop.process(**kafka):
            status = await status_when(
                shop, lambda s: s["processes"], UNHEALTHY, **kafka
            )
            _, why, _ = await program(
                "slots.cli", ["why", shop.source.slot, "--sample", "0"], shop.settings()
            )

    assert status["state"] in ("starting", "retrying")
    assert status["parked_events"] is None
    assert any(str(closed.port) in one["reason"] for one in status["problems"])
    assert "its relay is running" in why


async def test_last_stop_is_shown_while_postgres_is_unreachable(shop):
    await shop.run_once()
    with PortLease() as closed:
        dsn = f"postgresql://app:hunter22@127.0.0.1:{closed.port}/shop"
        status = await ask(shop, "status", code=UNHEALTHY, CDC_POSTGRES__DSN=dsn)

    assert (status["state"], status["last_stop"]["kind"]) == ("unknown", "requested")
    assert "hunter22" not in str(status)


@pytest.mark.slow
async def test_frozen_leader_is_not_healthy(shop):
    async with shop.process() as relay:
        await status_when(shop, lambda status: status["leader"])
        relay.signal(signal.SIGSTOP)
        status = await status_when(shop, lambda s: s["state"] == "unknown", UNHEALTHY)

    assert "no heartbeat" in status["problems"][0]["reason"]
