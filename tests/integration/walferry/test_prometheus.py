"""A registered inbox shows in the application's Prometheus registry."""

import logging
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from datetime import UTC, datetime

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from tests.integration.slots.test_alert_rules import run_promtool
from tests.integration.slots.test_dashboards import expect, queries
from tests.servers.redis import redis_server
from tests.services.kafka_consumers import TABLES
from tests.services.queues import Redis, consuming
from tests.waiting import eventually
from walferry import Inbox, UsageError, prometheus
from walferry.prometheus import register

pytestmark = [pytest.mark.postgres, pytest.mark.redis]


@pytest.fixture(scope="module")
def redis_url():
    with redis_server() as server:
        yield server.url


@pytest.fixture
def stream(redis_url, topic):
    return Redis(redis_url, topic)


@pytest.fixture
async def dsn(database):
    await database.execute(TABLES)
    return database.dsn


@pytest.fixture
def registry():
    return CollectorRegistry()


def registered(registry, name="billing"):
    inbox = Inbox(name)
    register(inbox, registry)
    return inbox


def value(registry, name, consumer="billing", **labels):
    """Scrape, and return a series' value; None if there is no such series."""
    text = generate_latest(registry).decode()
    pairs = [
        ((sample.name, frozenset(sample.labels.items())), sample.value)
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    ]
    if len(dict(pairs)) < len(pairs):
        pytest.fail(f"duplicate series:\n{text}")
    labels["consumer"] = consumer
    return dict(pairs).get((f"walferry_inbox_{name}", frozenset(labels.items())))


async def reaches(expected, registry, name, **labels):
    def has_value():
        assert value(registry, name, **labels) == expected
        return True

    await eventually(has_value, what=f"{name} {labels}")


def send_committed(stream, name, committed):
    fields = {"cdc.key": name, "cdc.payload": "{}", "id": name, "type": "Placed"}
    with stream.client() as client:
        client.xadd(stream.name, fields | {"cdc.committed": committed})


def ago(seconds):
    return datetime.fromtimestamp(time.time() - seconds, UTC).isoformat()


async def test_events_are_counted_and_timed(registry, stream, dsn):
    stream.send("plain", "plain")
    send_committed(stream, "late", ago(1000))
    send_committed(stream, "skewed", ago(-1000))
    send_committed(stream, "malformed", "yesterday")

    async with consuming(registered(registry), stream, dsn, is_async=False):
        await reaches(4, registry, "events_total", outcome="applied")

    assert value(registry, "events_total", outcome="duplicate") == 1
    assert value(registry, "handler_seconds_count") == 4
    assert [
        value(registry, "commit_to_effect_seconds_bucket", le=bound)
        for bound in ("0.01", "900.0", "3600.0", "+Inf")
    ] == [1, 1, 2, 2]


async def test_loops_and_inboxes_share_their_series(registry, stream, dsn):
    first, second = registered(registry), registered(registry)
    register(first, registry)
    registered(registry, "shipping")
    missing = Redis(stream.url, f"{stream.name}.missing")
    stream.send("a1", "b1")
    stream.send("c1", value=b"invalid")
    loops = (first, stream), (first, stream), (second, stream), (second, missing)

    async with AsyncExitStack() as stack:
        for inbox, source in loops:
            await stack.enter_async_context(
                consuming(inbox, source, dsn, is_async=True)
            )
        await reaches(3, registry, "state", source=stream.name, state="consuming")
        await reaches(1, registry, "state", source=missing.name, state="waiting")
        await reaches(2, registry, "events_total", outcome="applied")
        await eventually(lambda: first.status().parked and second.status().parked)
        await reaches(1, registry, "stored_events", state="parked")

    assert value(registry, "events_total", "shipping", outcome="applied") == 0


async def test_stopped_inbox_keeps_its_sources_but_no_old_age(registry, stream, dsn):
    inbox = registered(registry)
    stream.send("a1", value=b"invalid")

    async with consuming(inbox, stream, dsn, is_async=False):
        await eventually(lambda: value(registry, "oldest_stored_seconds"))

    assert value(registry, "failures_total") == 1
    assert value(registry, "state", source=stream.name, state="stopped") == 1
    assert value(registry, "state", source=stream.name, state="consuming") == 0
    assert value(registry, "oldest_stored_seconds") is None


async def test_number_of_sources_is_bounded(registry, stream, dsn, monkeypatch):
    monkeypatch.setattr(prometheus, "_MAX_SOURCES", 1)
    inbox = registered(registry)

    async with AsyncExitStack() as stack:
        for name in "abc":
            source = Redis(stream.url, stream.name + name)
            await stack.enter_async_context(
                consuming(inbox, source, dsn, is_async=True)
            )
        await reaches(2, registry, "state", source="(others)", state="waiting")
        await reaches(1, registry, "state", source=f"{stream.name}a", state="waiting")


async def test_every_panel_of_the_dashboard_has_data(registry, stream, dsn, tmp_path):
    send_committed(stream, "a1", ago(1))
    async with consuming(registered(registry), stream, dsn, is_async=False):
        await reaches(1, registry, "commit_to_effect_seconds_count")
        await reaches(0, registry, "oldest_stored_seconds")
        lines = generate_latest(registry).decode().splitlines()
    samples = [line.split() for line in lines if line[0] != "#"]
    series = [
        {"series": name, "values": f"{float(now):f}+{float(now):f}x5"}
        for name, now in samples
    ]
    expected = [
        expect(f"group(({query}) >= 0)", 1)
        for _, query in queries("grafana-relay.json")
        if "walferry_inbox" in query
    ]

    assert expected
    run_promtool(
        "promtool", tmp_path, [{"input_series": series, "promql_expr_test": expected}]
    )


def test_multiprocess_mode_gets_a_warning(registry, monkeypatch, tmp_path, caplog):
    registered(registry)
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    registered(registry)

    [warning] = (one for one in caplog.records if one.name == "walferry.inbox")
    assert warning.levelno == logging.WARNING
    assert "PROMETHEUS_MULTIPROC_DIR" in warning.message


def test_wrong_argument_fails_at_once_and_not_at_each_scrape(registry):
    with pytest.raises(UsageError, match="Inbox"):
        register("billing", registry)


def test_inbox_needs_no_prometheus_client():
    program = (
        "import sys; sys.modules['prometheus_client'] = None;"
        "import walferry.inbox.loop.loop; walferry.Inbox('billing').status()"
    )

    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
