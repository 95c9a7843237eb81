"""What changes while an event waits: the broker, the tables and the server."""

from datetime import timedelta

import pytest
from celery import group

from cdc.delayed.setup import check_delayed
from cdc.delayed.table_mover import TableMover
from cdc.delayed.waiting import read_waiting
from cdc.outbox import Event
from cdc.settings import Settings
from cdc.sinks.sqs.task import task_of
from cdc.wiring import relay_of
from slots.state import Level
from tests.integration.delayed.test_commands import apply_remedies
from tests.relays.harness import Relay
from tests.servers.redis import redis_server
from tests.services.celery_worker import CeleryWorker
from tests.services.shop import DONE, make_app
from tests.services.transactions import opened
from tests.waiting import eventually
from walferry import cancel, emit
from walferry.celery import tasks_in
from walferry.outbox import create_delayed_table, create_table
from walferry_base.postgres import connect
from walferry_base.postgres.connecting import connect_pooled

pytestmark = pytest.mark.postgres

DELAYED = "walferry.celery:DelayedOutboxAMQP"
OLD_REDIS = "redis://127.0.0.1:1/7"


def config_of(dsn, sink="jsonl", **more):
    return relay_of(
        Settings(sink=sink, postgres={"dsn": dsn}, outbox={"delayed": True}, **more)
    )


async def move(config):
    async with await connect_pooled(config.target) as connection:
        await TableMover(*config.source.tables, config.source).move(connection)


async def delay_task(source, broker, label, **options):
    with make_app(broker, amqp=DELAYED) as app:
        async with opened("psycopg", source.dsn) as connection:
            app.send_task(
                "shop.ship", (label, 0), countdown=-1, outbox=connection, **options
            )


@pytest.mark.redis
async def test_task_is_readdressed_to_another_redis_database(source_of, tmp_path):
    with redis_server("debian") as server:
        await change_broker(await source_of(), tmp_path, "redis", server.url)


@pytest.mark.slow
@pytest.mark.rabbitmq
async def test_task_is_readdressed_to_rabbitmq(source_of, tmp_path, private_rabbitmq):
    await change_broker(await source_of(), tmp_path, "rabbitmq", private_rabbitmq().url)


async def change_broker(source, folder, sink, url):
    settings = {"CDC_SINK": sink, f"CDC_{sink.upper()}__URL": url}
    shop = Relay(source=source, overrides=settings | {"CDC_OUTBOX__DELAYED": "true"})
    await shop.succeeds("init")
    await source.execute(DONE)
    await delay_task(source, OLD_REDIS, "old")
    await delay_task(source, url, "new")
    environment = {"SHOP_BROKER": url, "SHOP_DATABASE": source.dsn}
    worker = CeleryWorker("tests.services.shop", folder / "log", environment)

    async with worker, shop.process() as relay:
        await eventually(lambda: source.fetch("TABLE done"))
        await relay.logged(event="delayed_event_failed")
        assert "another broker" in (await shop.cdc("status"))[1]
        await apply_remedies(shop)
        await eventually(lambda: source.value("SELECT count(*) = 2 FROM done"))

    assert await source.value("SELECT array_agg(sent_by) FROM done") == ["new", "old"]


async def test_task_is_readdressed_to_sqs(shop):
    config = config_of(shop.source.dsn, "sqs")  # never connects
    await delay_task(shop.source, OLD_REDIS, "old", queue="shop.mail.fifo")
    await move(config)

    (result,) = await check_delayed(config)
    await shop.source.execute(result.remedy.partition(": ")[2])
    await move(config)

    header = await shop.source.value("SELECT headers->>'amqp.message' FROM outbox")
    event = Event("1", "", None, b'""', [("amqp.message", header.encode())], 0, None, 0)
    assert task_of(event).transport.queue == "shop-mail.fifo"


async def test_task_waits_if_the_sink_delivers_none(shop):
    config = config_of(shop.source.dsn, "kafka")  # never connects
    await delay_task(shop.source, OLD_REDIS, "old")
    await shop.schedule()

    await move(config)

    assert await shop.source.fetch("SELECT type FROM outbox") == [{"type": "Overdue"}]
    assert [result.name for result in await check_delayed(config)] == ["delayed.tasks"]


async def test_remedies_keep_the_tenant_and_date_the_event_from_its_move(shop):
    shop.overrides["CDC_OUTBOX__COLUMNS__TIMESTAMP"] = "occurred"
    await shop.source.execute(
        "ALTER TABLE outbox"
        " ADD tenant text DEFAULT current_setting('app.tenant', true),"
        " ADD occurred timestamptz DEFAULT now(), ADD version int DEFAULT 2,"
        " ADD region varchar(9) DEFAULT 'eu', ADD token uuid DEFAULT gen_random_uuid();"
        "ALTER TABLE outbox_delayed ADD occurred timestamptz DEFAULT now(),"
        " ADD version int"
    )
    assert (await shop.output("check")).count("delayed.columns") == 3

    await apply_remedies(shop)
    async with opened("psycopg", shop.source.dsn) as connection:
        connection.execute("SET LOCAL app.tenant = 'acme'")
        emit(connection, "order", 1, "Overdue", {}, delay=timedelta(0))
    await move(config_of(shop.source.dsn))

    (row,) = await shop.source.fetch("TABLE outbox")
    assert (row["tenant"], row["version"], row["region"]) == ("acme", 2, "eu")
    assert row["occurred"] == row["created_at"]


async def test_partition_key_from_the_time_of_scheduling_is_reported(source_of):
    source = await source_of()
    await source.execute(
        "CREATE TABLE outbox (id uuid, day date DEFAULT current_date)"
        f" PARTITION BY RANGE (day); {create_delayed_table()}"
    )

    (result,) = await check_delayed(config_of(source.dsn))

    assert result.remedy.endswith('DROP "day";')


async def test_large_table_of_an_earlier_release_gets_its_index(shop):
    await shop.source.execute("DROP INDEX outbox_delayed_expr_idx")
    await shop.schedule(10_000, 3600)
    await apply_remedies(shop)


async def test_standby_cannot_move_events(private_postgres):
    server = private_postgres()
    async with opened("psycopg", server.dsn()) as connection:
        connection.execute(create_table() + create_delayed_table())
    server.stop()
    server.put("standby.signal", "")
    server.start()
    config = config_of(server.dsn())

    assert [result.name for result in await check_delayed(config)] == [
        "delayed.standby"
    ]
    assert await alarm_level(config) is Level.WARNING


async def alarm_level(config):
    async with await connect(config.target) as connection:
        alarm = (await read_waiting(connection, config.source)).alarm
    return alarm and alarm.level


async def test_event_that_an_open_job_has_settled_is_not_overdue(shop):
    config = config_of(shop.source.dsn)
    cancelled, in_savepoint, postponed = await shop.schedule(3, -300)
    async with opened("psycopg", shop.source.dsn) as job:
        cancel(job, cancelled)
        with job.transaction():
            cancel(job, in_savepoint)
        assert await alarm_level(config) is Level.CRITICAL
        emit(job, "order", 1, "Later", {}, delay=timedelta(days=1), name=postponed)
        assert await alarm_level(config) is None

        cancel(job, *await shop.schedule(1, -86400))
        assert await alarm_level(config) is Level.WARNING

        job.rollback()
        assert await alarm_level(config) is Level.CRITICAL


async def test_commands_find_what_waits(shop):
    (event_id,) = await shop.schedule(after_s=3600)
    await shop.source.execute("UPDATE outbox_delayed SET due_name = 'overdue:1'")
    with make_app("memory://", amqp=DELAYED, backend="cache+memory://") as app:
        async with opened("psycopg", shop.source.dsn) as connection:
            with tasks_in(connection):
                sent = group(app.signature("a"), app.signature("b")).apply_async(
                    countdown=3600
                )

    for wanted in ([event_id.upper()], ["--key", "1"]):
        (event,) = (await shop.json("trace", *wanted))["events"]
        assert (event["id"], event["state"]) == (event_id, "delayed")
    assert event["due_at"] in await shop.succeeds("trace", "overdue:1")
    await shop.succeeds("delayed", "cancel", sent.id, "--yes")

    await shop.run_once()
    await shop.source.execute("SELECT pg_drop_replication_slot(%s)", shop.source.slot)
    assert "1 delayed event" in await shop.succeeds("recover", "--dry-run")


@pytest.mark.parametrize(
    "time_column", ["", ", DROP created_at", ", ALTER created_at TYPE timestamp"]
)
async def test_replay_orders_an_event_by_its_move(shop, time_column):
    dsn = shop.source.dsn
    await shop.source.execute(f"ALTER TABLE outbox DROP txid, DROP seq{time_column}")
    for kind, delay in (("c", -1), ("b", -60), ("a", None), ("d", None)):
        async with opened("psycopg", dsn) as connection:
            emit(connection, "order", 1, kind, {}, delay=delay and timedelta(0, delay))
        if kind == "a":
            await move(config_of(dsn))

    await shop.succeeds("replay", "--key", "1", "--yes")

    assert shop.headers("type") == list("abcd")
