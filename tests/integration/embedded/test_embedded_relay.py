"""A relay in a thread of the application."""

import asyncio
import json
import os
import subprocess
import sys
import threading
from contextlib import AsyncExitStack

import pytest
from prometheus_client import CollectorRegistry
from psycopg.conninfo import make_conninfo
from pydantic import PostgresDsn
from sqlalchemy import make_url

from cdc.embedded import EmbeddedRelay
from cdc.errors import RecordRefused, SettingsError
from cdc.sinks import Sink
from cdc.testing import FaultScript, MemorySink
from tests.waiting import eventually
from walferry_base.errors import PostgresError
from walferry_base.postgres.target import parse

pytestmark = pytest.mark.postgres


class ListSink(Sink):
    """Has no position store, so that several relays share the one in the database."""

    def __init__(self):
        self.ids = []

    async def publish(self, batch):
        self.ids += [event.event_id for event in batch.events]
        delivery = asyncio.get_running_loop().create_future()
        delivery.set_result(None)
        return delivery


def settings_of(source, kind="polling"):
    return {
        "CDC_POSTGRES__DSN": source.dsn,
        "CDC_SOURCE": kind,
        "CDC_SLOT__NAME": source.slot,
    }


def reaches(relay, state):
    return eventually(lambda: relay.status()["state"] == state, 30, what=state)


@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_workers_set_up_together_and_one_takes_over_from_another(source_of, kind):
    source, sinks = await source_of(), [ListSink() for _ in range(3)]
    # One port for all, as in a shared .env.
    settings = settings_of(source, kind) | {"CDC_HTTP__LISTEN": "127.0.0.1:1"}
    relays = [EmbeddedRelay(settings, sink=one, init=True) for one in sinks]

    def states():
        return [one.status()["state"] for one in relays]

    async with AsyncExitStack() as stack:
        await asyncio.gather(*map(stack.enter_async_context, relays))
        first = await source.insert_event()
        await eventually(lambda: sorted(states()) == ["standby"] * 2 + ["streaming"])
        leader = states().index("streaming")
        await eventually(lambda: sinks[leader].ids == [first])
        await asyncio.to_thread(relays[leader].stop)
        second = await source.insert_event()
        await eventually(lambda: any(second in one.ids for one in sinks))

    assert sorted(one.ids for one in sinks) == sorted([[], [first], [second]])
    assert states() == ["stopped"] * 3
    assert "walferry relay" not in [one.name for one in threading.enumerate()]


async def test_status_and_metrics_follow_the_relay(source_of):
    source, sink, registry = await source_of(), MemorySink(), CollectorRegistry()
    relay = EmbeddedRelay(settings_of(source), sink=sink, init=True)
    registry.register(relay)
    assert not relay.status()["ready"]

    async with relay:
        sent = await source.insert_event()
        assert [one.event_id for one in await sink.wait_for(1)] == [sent]
        await eventually(lambda: relay.status()["healthy"])
        assert json.loads(json.dumps(relay.status()))["ready"]
        assert registry.get_sample_value("walferry_sessions_started_total") == 1
        assert b"walferry_sessions_started_total 1.0" in relay.metrics()


async def test_relay_that_ends_says_why_and_starts_again(source_of):
    source, refusal = await source_of(), RecordRefused("far too large")
    faults = FaultScript(refuse=dict.fromkeys(range(100), refusal))
    sink = MemorySink(faults)

    async with EmbeddedRelay(settings_of(source), sink=sink, init=True) as relay:
        sent = await source.insert_event()
        await eventually(lambda: relay.failure and not relay.status()["ready"])
        await eventually(lambda: "far too large" in relay.status()["reason"])
        faults.refuse.clear()

        assert [one.event_id for one in await sink.wait_for(1, limit_s=30)] == [sent]
        await eventually(lambda: relay.status()["ready"] and not relay.failure)


async def test_lost_slot_pauses_the_relay_and_not_the_application(source_of):
    source, sink = await source_of(), ListSink()
    relay = EmbeddedRelay(settings_of(source, "slot"), sink=sink, init=True)
    async with relay:
        await source.insert_event()
        await eventually(lambda: sink.ids)
    await source.slot_at_rest()
    await source.drop_slot()

    async with relay:
        await reaches(relay, "slot_lost")
        status = relay.status()

    assert not status["ready"]
    assert "cdc " in status["remedy"]
    assert await source.slot_row() is None


async def test_blocked_thread_is_reported(source_of):
    source, blocked, release = await source_of(), threading.Event(), threading.Event()

    class Blocking(ListSink):
        async def publish(self, batch):
            blocked.set()
            release.wait(30)
            return await super().publish(batch)

    async with EmbeddedRelay(settings_of(source), sink=Blocking(), init=True) as relay:
        await source.insert_event()
        await eventually(blocked.is_set)
        status = relay.status()
        release.set()

    assert (status["state"], status["ready"]) == ("stuck", False)


async def test_failed_setup_raises_and_leaves_no_thread(source_of):
    source = await source_of()
    settings = {"CDC_POSTGRES__DSN": source.server.dsn("missing")}

    with pytest.raises(PostgresError, match="missing"):
        EmbeddedRelay(settings, sink=ListSink(), init=True).start()

    assert "walferry relay" not in [one.name for one in threading.enumerate()]


async def test_application_does_not_start_before_a_setup_that_lacks_a_password(
    source_of,
):
    """It could write events that the slot, created later, would not have."""
    settings = settings_of(await source_of(), "slot")
    settings["CDC_POSTGRES__PASSWORD_COMMAND"] = "false"  # noqa: S105

    with pytest.raises(PostgresError, match="password command"):
        EmbeddedRelay(settings, sink=ListSink(), init=True).start()


async def test_off_switch_starts_nothing_and_stays_ready(source_of, monkeypatch):
    source = await source_of()
    monkeypatch.setenv("CDC_EMBEDDED", "off")

    async with EmbeddedRelay(settings_of(source), sink=ListSink(), init=True) as relay:
        status = relay.status()

    assert (status["state"], status["ready"]) == ("stopped", True)
    assert await source.value("SELECT to_regclass('outbox')") is None


def test_wrong_arguments_are_refused_at_once():
    with pytest.raises(SettingsError, match="did you mean CDC_SOURCE"):
        EmbeddedRelay({"CDC_SORCE": "polling"})
    with pytest.raises(SettingsError, match="not a sink"):
        EmbeddedRelay(sink=object()).start()


APPLICATION = """
import logging, os, signal, sys, time
import psycopg, structlog

logging.basicConfig(level=logging.INFO, format="app %(name)s %(message)s")

def process():
    root = logging.getLogger()
    handlers = [signal.getsignal(one) for one in (signal.SIGTERM, signal.SIGINT)]
    logs = [*root.handlers], root.level, structlog.is_configured()
    return logs, handlers, {**os.environ}

before = process()
from cdc.embedded import EmbeddedRelay
from cdc.testing import MemorySink

class Leaky(MemorySink):
    async def publish(self, batch):
        raise RuntimeError("cannot log in with " + "hunter" + "22")

dsn = sys.argv[1]
settings = {"CDC_POSTGRES__DSN": dsn, "CDC_SOURCE": "polling"}
with EmbeddedRelay(settings, sink=Leaky(), init=True) as relay:
    with psycopg.connect(dsn) as connection:
        connection.execute("INSERT INTO outbox VALUES (DEFAULT, 'a', 'b', 'c')")
    while not relay.failure:
        time.sleep(0.05)
    structlog.get_logger().info("own event")
    print(relay.status()["reason"])
    assert process() == before
"""


async def test_relay_logs_through_the_application_without_secrets(source_of, tmp_path):
    source = await source_of()

    done = await asyncio.to_thread(
        subprocess.run,
        [
            sys.executable,
            "-c",
            APPLICATION,
            make_conninfo(source.dsn, password="hunter22"),  # noqa: S106
        ],
        env=os.environ | {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=120,
    )

    assert done.returncode == 0, done.stderr
    own, reason = done.stdout.splitlines()
    assert "own event" in own
    assert "cannot log in" in reason
    assert "app cdc walferry" in done.stderr
    assert "RuntimeError: cannot log in" in done.stderr
    assert "hunter22" not in done.stdout + done.stderr


async def test_application_starts_while_postgres_is_down(private_postgres):
    server = private_postgres()
    settings = {"CDC_POSTGRES__DSN": server.dsn(), "CDC_SOURCE": "polling"}
    relay = EmbeddedRelay(settings, sink=ListSink(), init=True)
    await asyncio.to_thread(server.stop)

    async with relay:
        assert isinstance(relay.failure, PostgresError)
    assert relay.status()["state"] == "stopped"
    async with relay:
        assert not relay.status()["healthy"]
        await asyncio.to_thread(server.start)
        await eventually(lambda: relay.status()["healthy"], 30)


@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_relay_is_unhealthy_until_it_is_past_a_rejected_event(source_of, kind):
    source, statuses = await source_of(), []

    class Rejecting(ListSink):
        async def publish(self, batch):
            statuses.append(relay.status()["healthy"])
            if len(statuses) == 1:
                raise RecordRefused("far too large")
            return await super().publish(batch)

    relay = EmbeddedRelay(settings_of(source, kind), sink=Rejecting(), init=True)
    async with relay:
        await reaches(relay, "streaming")
        await source.insert_event()
        await eventually(lambda: len(statuses) == 2, 30)
        await eventually(lambda: relay.status()["healthy"])

    assert statuses == [True, False]


@pytest.mark.parametrize("url_type", [str, make_url, PostgresDsn])
def test_url_of_the_application_serves_as_the_dsn(url_type):
    url = url_type(
        "postgresql+asyncpg://app:p%40ss%20word@db.example/shop?ssl=require"
        "&prepared_statement_cache_size=0&timeout=5&application_name=my%20shop"
    )

    settings = EmbeddedRelay({"CDC_POSTGRES__DSN": url}, sink=ListSink()).settings

    assert parse(settings.postgres.dsn) == {
        "user": "app",
        "password": "p@ss word",
        "host": "db.example",
        "dbname": "shop",
        "sslmode": "require",
        "connect_timeout": "5",
        "application_name": "my shop",
    }
