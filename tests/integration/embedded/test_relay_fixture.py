"""The ``relay`` fixture, in a project's own test run."""

import asyncio
import os
import subprocess
import sys
from dataclasses import replace

import psycopg
import pytest

from cdc.testing.pytest import MemoryRelay
from walferry import Inbox, emit
from walferry.outbox import create_table
from walferry.testing import emitted

pytestmark = pytest.mark.postgres

CONFTEST = """
import os, pytest

pytest_plugins = ["cdc.testing.pytest"]

@pytest.fixture
def relay_settings():
    return {"CDC_POSTGRES__DSN": os.environ["TEST_DSN"]}
"""
TESTS = """
import asyncio, os, psycopg, pytest
from walferry import emit

def order(key):
    connection = psycopg.connect(os.environ["TEST_DSN"])
    emit(connection, "order", key, "OrderPlaced", {"id": key})
    return connection

def test_committed_events_only(relay):
    with order("1"), order("2") as abandoned:
        abandoned.rollback()
    assert [(one.topic, one.key) for one in relay.published()] == [("shop.order", b"1")]

def test_earlier_tests_are_not_seen_even_from_a_coroutine(relay):
    async def main():
        assert relay.published() == []
        with order("3"):
            pass
        assert [one.key for one in relay.wait_for(1)] == [b"3"]
    asyncio.run(main())

def test_missing_event_fails(relay):
    with pytest.raises(AssertionError):
        relay.wait_for(1, limit_s=0.1)
"""
DJANGO_SETTINGS = """
import os
from psycopg.conninfo import conninfo_to_dict

options = conninfo_to_dict(os.environ["TEST_DSN"])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname")}
DATABASES = {"default": database | {"OPTIONS": options}}
INSTALLED_APPS = ["walferry.django"]
USE_TZ = True
"""
DJANGO_TESTS = """
import pytest
from django.db import connection, transaction
from walferry import emit

@pytest.mark.parametrize("key", ["1", pytest.param("2", marks=pytest.mark.django_db)])
def test_event_is_published(relay, key):
    with transaction.atomic():
        emit(connection, "order", key, "OrderPlaced", {})
    assert [one.key.decode() for one in relay.published()] == [key]
"""


def run_pytest(folder, source, *options):
    variables = {"TEST_DSN": source.dsn, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-m", "pytest", "-q", "-W", "error", *options],
        cwd=folder,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=120,
    )


async def test_django_project_needs_no_settings(source_of, tmp_path):
    source = await source_of()
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["cdc.testing.pytest"]')
    (tmp_path / "shop.py").write_text(DJANGO_SETTINGS)
    (tmp_path / "test_shop.py").write_text(DJANGO_TESTS)

    done = await run_pytest(tmp_path, source, "-p", "pytest_django.plugin", "--ds=shop")

    assert "2 passed in" in done.stdout, done.stdout + done.stderr
    assert await source.value("SELECT to_regclass('walferry_poll')") is None


async def test_each_test_sees_what_it_commits(source_of, tmp_path):
    source = await source_of()
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_shop.py").write_text(TESTS)
    (tmp_path / ".env").write_text(
        f"CDC_POSTGRES__DSN='{source.server.dsn('development')}'\n"
        "CDC_OUTBOX__TOPIC=shop.{aggregatetype}\nCDC_SOURCE=slot\nCDC_SINK=redis\n"
    )

    done = await run_pytest(tmp_path, source)

    assert "3 passed" in done.stdout, done.stdout + done.stderr
    assert await source.value("SELECT count(*) FROM walferry_poll") == 0


@pytest.mark.parametrize("payload_type", ["jsonb", "bytea"])
async def test_events_of_both_fixtures_reach_a_handler_alike(source_of, payload_type):
    source = await source_of()
    await source.execute(create_table())
    await source.execute(Inbox.create_table())
    await source.execute(
        f"ALTER TABLE outbox ALTER payload TYPE {payload_type} USING NULL"
    )
    headers = {
        "text": "ü",
        "none": None,
        "json": {"a": ["ü", 1]},
        "id": "x",
        "cdc.a": 1,
    }
    payloads = [b'{"total": 0.10000000000000000001}', None, "text"]
    handled = []

    def handle(_connection, event):
        handled.append(event)

    def run():
        with (
            MemoryRelay({"CDC_POSTGRES__DSN": source.dsn}) as relay,
            psycopg.connect(source.dsn, autocommit=True) as connection,
        ):
            for payload in payloads:
                event = "order", 1, "Placed", payload
                emit(connection, *event, headers=headers, autocommit=True)
            events = [*emitted(connection), *relay.published()]
            return [
                Inbox("billing").process(connection, one, handle) for one in events
            ], relay.published()

    outcomes, published = await asyncio.to_thread(run)

    assert outcomes == ["applied"] * 3 + ["duplicate"] * 3
    assert handled[0].value == payloads[0]
    for ours, event in zip(handled, published, strict=True):
        message = event.as_message()
        own = tuple(one for one in message.headers if not one[0].startswith("cdc."))
        assert ours == replace(message, headers=own)
