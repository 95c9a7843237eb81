"""Workers receive the same tasks through the relay as directly from Celery."""

import asyncio
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import Any
lazy from collections.abc import Callable
lazy from pathlib import Path

import pytest
from celery import chain
from django.db import transaction
from kombu import Connection
from kombu.exceptions import OperationalError

from tests.relays.process import RelayProcess, cdc, environment
from tests.servers.rabbitmq import set_alarm
from tests.services.celery_worker import CeleryWorker
from tests.services.shop import DONE, OUTBOX, make_app
from tests.services.transactions import opened
from tests.waiting import eventually
lazy from cdc.local import LocalRabbitmq
lazy from tests.servers.postgres import Source

pytestmark = [pytest.mark.postgres, pytest.mark.rabbitmq]

TASKS = 200


async def relay_settings(
    database: Source, url: str, exchange: str, **further: str
) -> dict[str, str]:
    """Run ``cdc init`` and return the settings of a relay for tasks."""
    settings = environment(
        database,
        CDC_SINK="rabbitmq",
        CDC_RABBITMQ__URL=url,
        CDC_RABBITMQ__EXCHANGE=exchange,
        CDC_OUTBOX__COLUMNS__HEADERS="headers",
        **further,
    )
    code, _, err = await cdc("init", settings=settings)
    assert code == 0, err
    return settings


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"compression": "zlib", "priority": 3, "headers": {"a": [1, {"b": None}]}},
        {"serializer": "pickle", "expires": 600.0},
        {
            "argsrepr": "a\0\udc00",
            "headers": {
                "a": [b"\xff", Decimal("-1.5"), datetime(2026, 1, 2, tzinfo=UTC)]
            },
            "unknown": object(),
        },
    ],
    ids=["plain", "compressed", "pickled", "not JSON"],
)
async def test_relayed_message_matches_celerys_own(
    database: Source, rabbitmq: LocalRabbitmq, topic: str, options: dict[str, Any]
) -> None:
    settings = await relay_settings(database, rabbitmq.url, f"{topic}-events")
    apps = [make_app(rabbitmq.url, topic, amqp=amqp) for amqp in (None, OUTBOX)]
    found = []
    with Connection(rabbitmq.url) as broker:
        async with RelayProcess(settings) as relay:
            await relay.streaming()
            for app in apps:
                async with opened("Django", database.dsn):
                    app.tasks["shop.ship"].apply_async(
                        ("ü", 1), task_id="t", reply_to="r", **options
                    )
                get = partial(broker.default_channel.basic_get, topic, no_ack=True)
                found.append(await eventually(get, what="the message"))
            assert await relay.stop() == 0

    sent, relayed = found
    assert relayed.properties.pop("message_id")
    for message in found:
        message.properties["application_headers"].pop("expires")
        message.properties.pop("expiration", None)
    assert relayed.properties == sent.properties
    assert relayed.body == sent.body
    for app in apps:
        app.close()


@pytest.mark.faults
@pytest.mark.slow
async def test_outbox_keeps_every_task_in_an_outage_where_on_commit_loses_all(
    database: Source,
    private_rabbitmq: Callable[..., LocalRabbitmq],
    tmp_path: Path,
    topic: str,
) -> None:
    """The broker raises a memory alarm, and is then killed and restarted."""
    await database.execute(DONE)
    broker = private_rabbitmq()
    own_table = {"CDC_OUTBOX__TABLES": "public.task_outbox"}
    settings = await relay_settings(database, broker.url, topic, **own_table)
    plain = make_app(broker.url)
    outbox = make_app(broker.url, amqp=OUTBOX)
    outbox.amqp.table = "public.task_outbox"
    services = {"SHOP_BROKER": broker.url, "SHOP_DATABASE": database.dsn}

    async def done(sent_by: str) -> int:
        query = f"SELECT count(DISTINCT number) FROM done WHERE sent_by = '{sent_by}'"
        return int(await database.value(query))

    async with (
        RelayProcess(settings) as relay,
        CeleryWorker("tests.services.shop", tmp_path / "worker.log", services),
        opened("Django", database.dsn, begin=False) as connection,
    ):
        await relay.streaming()
        plain.tasks["shop.ship"].delay("before", 0)
        await eventually(lambda: done("before"), what="a first task")

        await asyncio.to_thread(set_alarm, broker, "memory", is_on=True)
        for number in range(TASKS):
            with transaction.atomic(using=connection.alias):
                send = partial(plain.tasks["shop.ship"].delay, "on_commit", number)
                transaction.on_commit(send, using=connection.alias)
                ship = outbox.tasks["shop.ship"]
                chain(ship.si("outbox", number), ship.si("chain", number))()
        # Outside a transaction, the caller gets the error.
        with pytest.raises(OperationalError):
            outbox.tasks["shop.ship"].apply_async(("direct", 0), timeout=1, retry=False)
        await asyncio.to_thread(broker.kill)
        await asyncio.to_thread(broker.start)

        async def all_are_done() -> bool:
            return await done("outbox") == await done("chain") == TASKS

        await eventually(all_are_done, 120, what="all tasks of the outbox")
        assert await done("on_commit") == 0
    for app in (plain, outbox):
        app.close()
