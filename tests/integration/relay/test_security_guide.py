"""What docs/security.md says about privileges, the HTTP port and erasure is true."""

import asyncio
import os
import shlex
import sys
from datetime import timedelta
from pathlib import Path

import psycopg
import pytest
from celery import Celery
from redis.asyncio import Redis

from tests.guides import blocks
from tests.relays.harness import Relay
from tests.relays.terminal import Terminal
from tests.servers.redis import redis_server
from tests.services.patterns import traffic
from tests.waiting import eventually
from walferry import Inbox, PermanentError, emit

pytestmark = pytest.mark.postgres

(OF_CUSTOMER,) = blocks("docs/security.md", "console")
(SEARCH,) = blocks("docs/security.md", "sql")
(OF_TASKS,) = blocks("docs/security.md", "sh")
ROUTES = ("/", "/page.json", "/status", "/metrics", "/readyz", "/livez")
STREAM = "outbox.event.customer"
PEOPLE = {"customer-42": "ada@example.com", "customer-43": "bob@example.com"}
ADA, BOB = PEOPLE.values()
WITH_PAYLOADS = {"outbox", "outbox_delayed", "walferry_parked", "walferry_inbox_failed"}


async def tables_with(source, text):
    """Search all tables for a text, which a bytea column shows in hexadecimal."""
    tables = await source.fetch(
        "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"
    )
    query = "SELECT count(*) FROM {tablename} AS t WHERE CAST(t AS text) ~ %s"
    pattern = f"{text}|{text.encode().hex()}"
    return {
        table["tablename"]
        for table in tables
        if await source.value(query.format(**table), pattern)
    }


async def erase_customer(relay):
    """Type the manual's command, which must show the manual's list, and agree."""
    command, _, shown = OF_CUSTOMER.replace("42", "customer-42").partition("\n")
    arguments = shlex.split(command.replace("$BILLING", relay.source.dsn))[2:]
    async with Terminal(*arguments, settings=relay.settings()) as terminal:
        await terminal.shows("[y/N]", 60)
        assert terminal.text.strip() == shown.strip()
        terminal.type("y\n")
        assert await terminal.exited(60) == 0, terminal.text
        assert STREAM in await terminal.shows("remaining: published events")


async def erase_tasks(relay, folder):
    environment = relay.settings(
        PATH=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    )
    shell = await asyncio.create_subprocess_exec(
        "bash", "-ec", f"{OF_TASKS.rstrip()} --yes", cwd=folder, env=environment
    )
    assert await asyncio.wait_for(shell.wait(), 120) == 0


def send_tasks(source, broker):
    """Give each person a task that is held, one that is published, and one parked."""
    app = Celery(
        broker=broker, amqp="walferry.celery:DelayedOutboxAMQP", set_as_current=False
    )
    with app, psycopg.connect(source.dsn) as connection:
        for key, email in PEOPLE.items():
            for padding, countdown in ((0, 86400), (0, None), (5000, None)):
                arguments = [key, email, " " * padding]
                app.send_task(
                    "remind", arguments, countdown=countdown, outbox=connection
                )


async def spread_events(relay, running, redis):
    """Give each person events that are delayed, published, and parked on each side."""
    connection = await relay.source.open()
    async with connection.transaction():
        for key, email in PEOPLE.items():
            event = connection, "customer", key
            await emit(*event, "Reminder", {"email": email}, delay=timedelta(days=1))
            for padding in (0, 0, 5000, 0):  # the third is too large
                payload = {"email": email, "padding": " " * padding}
                await emit(*event, "Changed", payload)
    await running.shows("walferry_parked_events", 6)

    async def are_published():
        return (await redis.xlen(STREAM), await redis.llen("celery")) == (4, 2)

    await eventually(are_published, 30)

    async def fail(_connection, _event):
        raise PermanentError

    for entry in await redis.xrange(STREAM):
        await Inbox("billing").process(connection, (STREAM, *entry), fail)


@pytest.mark.redis
@pytest.mark.parametrize(
    "reader", ["slot", pytest.param("polling", marks=pytest.mark.slow)]
)
async def test_procedure_erases_one_person_and_nothing_else(
    source_of, reader, tmp_path
):
    source = await source_of()
    await source.execute(Inbox.create_table())
    with redis_server() as server:
        settings = {
            "CDC_NAME": "shop",
            "CDC_SOURCE": reader,
            "CDC_SINK": "redis",
            "CDC_REDIS__URL": server.url,
            "CDC_REDIS__MAX_EVENT_BYTES": "4096",
            "CDC_ON_REFUSED": "park",
            "CDC_OUTBOX__DELAYED": "true",
        }
        relay = Relay(source=source, overrides=settings)
        await relay.succeeds("init")
        async with relay.process() as running, Redis.from_url(server.url) as redis:
            await running.streaming()
            await asyncio.to_thread(send_tasks, source, server.url)
            await spread_events(relay, running, redis)
            assert await tables_with(source, ADA) == WITH_PAYLOADS
            shown = "".join([(await running.get(route))[1] for route in ROUTES])
            assert "customer-42" not in shown
            assert ADA not in shown

            found = await source.fetch(SEARCH)
            assert {row["aggregatetype"] for row in found} == {
                "customer",
                "amqp.message",
            }
            assert "customer-43" not in {row["aggregateid"] for row in found}

            async with traffic(source, lambda on: emit(on, "order", "7", "Paid", {})):
                await erase_customer(relay)
                await erase_tasks(relay, tmp_path)

            assert await tables_with(source, ADA) == set()
            assert await tables_with(source, BOB) == WITH_PAYLOADS
            assert await tables_with(source, "customer-42") == {"walferry_parked"}
            assert await source.value("SELECT count(*) FROM outbox_delayed") == 2
            assert await redis.xlen(STREAM) == 4
            await relay.succeeds("audit")
            assert await running.stop() == 0
    assert ADA not in running.stderr


async def test_replication_role_reads_a_table_without_a_grant(source_of, topic):
    source = await source_of("15", "wal2json")
    await source.execute(
        f"CREATE ROLE {topic} REPLICATION; CREATE TABLE account (email text);"
        " ALTER TABLE account ENABLE ROW LEVEL SECURITY"
    )
    try:
        with psycopg.connect(source.dsn, autocommit=True) as relay:
            relay.execute(f"SET SESSION AUTHORIZATION {topic}")
            create = "SELECT pg_create_logical_replication_slot(%s, 'wal2json', true)"
            relay.execute(create, [topic])
            await source.execute("INSERT INTO account VALUES (%s)", ADA)

            read = "SELECT data FROM pg_logical_slot_get_changes(%s, NULL, NULL)"
            assert ADA in str(relay.execute(read, [topic]).fetchall())
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                relay.execute("TABLE account")
    finally:
        await source.execute(f"DROP ROLE {topic}")
