"""``cdc status`` reports running, blocked and dead relays correctly."""

import re
import signal
import socket

import pytest
from psycopg.conninfo import make_conninfo

from cdc.local import PortLease
from tests.integration.audit.stage import (
    UNHEALTHY,
    ask,
    insert,
    run_as_printed,
    status_when,
)
from tests.relays.process import program
from tests.relays.to_file import FileRelay
from tests.waiting import eventually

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
            process = f"SIGTERM, {socket.gethostname()}, pid {first.pid}"
            assert process in status["last_stop"]["reason"]

    await status_when(shop, lambda status: status["state"] == "stopped", UNHEALTHY)
    assert "no reason recorded" in (await shop.cdc("status"))[1]


@pytest.mark.parametrize("source_kind", ["slot", "polling"])
async def test_delivery_guarantee_is_stored_before_the_first_event(
    source_of, tmp_path, source_kind
):
    shop = FileRelay(
        source=await source_of("18", "pgoutput"),
        path=tmp_path / "events",
        overrides={"CDC_SOURCE": source_kind},
    )
    await shop.succeeds("init", "--yes")
    async with shop.process() as relay:
        await relay.streaming()
        assert shop.position().appends_once is False


async def test_dead_relay_shows_the_rejected_row_and_a_remedy_that_works(shop):
    await shop.source.insert_event("order \x1b[2J")
    async with shop.process(with_http=False) as relay:
        assert await relay.exited() == 5

    code, out, _ = await shop.cdc("status")

    assert code == UNHEALTHY
    assert r"order \x1b[2J" in out
    await run_as_printed(shop, re.search(r"cdc parked park [\w-]+", out)[0])
    async with shop.process() as relay:
        await relay.shows("walferry_parked_events", 1)
        status = await status_when(
            shop, lambda s: s["leader"] and s["parked_events"] == 1, UNHEALTHY
        )
        served = await relay.status()
        assert await relay.metric("walferry_healthy") == 0
    assert status["state"] == "streaming"
    assert (served["ready"], served["healthy"]) == (True, False)
    (inside,), (outside,) = served["problems"], status["problems"]
    assert outside["reason"].startswith(inside["reason"])
    assert outside["remedy"] == inside["remedy"]


async def test_healthy_status_shortens_a_resolved_error(shop):
    await shop.source.insert_event("not a topic")
    async with shop.process(with_http=False) as relay:
        assert await relay.exited() == 5
    stop = (await ask(shop, "status", code=UNHEALTHY))["last_stop"]
    assert f"({socket.gethostname()}, pid {relay.pid})" in stop["reason"]

    async with shop.process(CDC_OUTBOX__TOPIC="orders"):
        await status_when(shop, lambda status: status["leader"])
        code, out, _ = await shop.cdc("status")

    assert code == 0
    assert stop["kind"] in out
    assert "not a topic" not in out


async def test_trace_of_a_pending_event_shows_the_same_problems_as_status(shop):
    await shop.run_once()
    (event,) = await insert(shop.source, 1)

    trace = await ask(shop, "trace", event)

    assert trace["events"][0]["state"] == "pending"
    status = await ask(shop, "status", code=UNHEALTHY)
    assert trace["relay_problems"] == status["problems"]
    assert status["problems"][0]["remedy"] in (await shop.cdc("trace", event))[1]


@pytest.mark.parametrize("source", ["slot", "polling"])
async def test_trace_marks_the_event_that_stopped_the_relay(
    source_of, tmp_path, source
):
    shop = FileRelay(source=await source_of("18", "pgoutput"), path=tmp_path / "events")
    settings = {"CDC_SOURCE": source}
    await run_as_printed(shop, "cdc init --yes", **settings)
    bad = await shop.source.insert_event("not a topic", key="k")
    behind = await shop.source.insert_event(key="k")
    assert (await shop.cdc("run", **settings))[0] == 5

    first, second = (await ask(shop, "trace", "--key", "k", **settings))["events"]

    assert (first["id"], first["state"]) == (bad, "rejected")
    assert "not a topic" in first["reason"]
    assert (second["id"], second["state"]) == (behind, "pending")
    assert bad in second["reason"]
    text = (await shop.cdc("trace", bad, **settings))[1]
    await run_as_printed(
        shop, re.search(r"cdc parked park [\w-]+", text)[0], **settings
    )
    async with shop.process(**settings):

        async def is_parked():
            trace = await ask(shop, "trace", bad, **settings)
            return trace["events"][0]["state"] == "parked"

        await eventually(is_parked)


async def test_stop_during_an_authentication_failure_is_recorded(shop):
    role, source = f"{shop.source.slot}_login", shop.source
    await shop.run_once()
    await source.execute(f"CREATE ROLE {role} LOGIN SUPERUSER PASSWORD '{role}'")
    dsn = make_conninfo(shop.settings()["CDC_POSTGRES__DSN"], user=role, password=role)
    async with shop.process(CDC_POSTGRES__DSN=dsn) as relay:
        await relay.streaming()
        await source.execute(f"ALTER ROLE {role} NOLOGIN")
        await source.fetch(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s",
            role,
        )

        async def is_refused():
            return "not permitted to log in" in (await relay.status())["reason"]

        await eventually(is_refused)
        stored_at_ms = shop.position().stored_at_ms
        relay.signal(signal.SIGINT)
        await relay.exited()

    stop = (await ask(shop, "status", code=UNHEALTHY))["last_stop"]
    assert (stop["kind"], stop["is_current"]) == ("requested", True)
    assert "not permitted to log in" in stop["reason"]
    assert f"(SIGINT, {socket.gethostname()}, pid {relay.pid})" in stop["reason"]
    assert shop.position().stored_at_ms == stored_at_ms


async def test_status_reports_a_slot_lost_while_no_relay_was_running(shop):
    await shop.run_once()
    await shop.source.drop_slot()

    status = await ask(shop, "status", code=UNHEALTHY)

    assert "cdc recover" in status["problems"][-1]["remedy"]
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


@pytest.mark.slow
async def test_relay_is_healthy_as_soon_as_it_has_reconnected(shop):
    async with shop.process() as relay:
        await status_when(shop, lambda status: status["leader"])
        await shop.source.fetch(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )
        await shop.source.insert_event()
        await relay.shows("walferry_events_published_total", 1)

        assert (await ask(shop, "status"))["leader"]["pid"] == relay.pid
