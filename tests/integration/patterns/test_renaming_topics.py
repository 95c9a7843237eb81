"""The manual's steps for renaming topics keep each key's order, and repeat no event."""

import asyncio
import re
import sys
from datetime import UTC, datetime

import pytest

from tests.guides import first_consumer, section
from tests.integration.walferry.test_scaling_guides import (
    BILLED,
    COUNT,
    INVOICE,
    KEYS,
    place,
)
from tests.services.patterns import returns, running
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.slow]


@pytest.mark.timeout(400)
async def test_backlog_and_stored_event_come_first(service, topics, topic):
    relay = await service("order", CDC_ALARMS__INTERVAL_S="1")
    database, old, new = relay.source, f"{topic}.order", f"{topic}-shop.order"
    steps = section("docs/kafka.md", "Renaming topics")
    steps = steps.replace("billing", topic).replace("=shop", f"={topic}-shop")
    ((unread, stored),) = re.findall(r"(?m)^ +cdc (.*) &&\s+(.*)", steps)
    renamed = dict(re.findall(r"(?m)^ +(CDC_\w+)=(.*)", steps))
    program = first_consumer().replace("billing", topic)
    program = program.replace('["outbox.event.order"]', repr([old, new]))
    await database.execute(f"{INVOICE}; ALTER TABLE invoice ADD CHECK (total <> 140)")
    await topics.create(new, partitions=2)

    async def succeeds(*command):
        return (await relay.cdc(*command))[0] == 0

    async def stores_nothing():
        name, *arguments = stored.split()
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", name, *arguments, env={"DATABASE_URL": database.dsn}
        )
        return await process.wait() == 0

    async with relay.process() as process:
        await place(database, range(150))
        await topics.read(old, 150, 60)
        await eventually(lambda: succeeds("status"), 60)
        assert await process.stop(60) == 0
    since = datetime.now(UTC).isoformat()
    await place(database, range(150, 300))  # the application keeps writing
    assert not await succeeds(*unread.split())

    async with running(program, database, KAFKA=relay.servers):
        await eventually(lambda: succeeds(*unread.split()), 120)
        assert not await stores_nothing()
        await database.execute(
            "ALTER TABLE invoice DROP CONSTRAINT invoice_total_check"
        )
        await eventually(stores_nothing, 120)
        relay.overrides |= renamed
        async with relay.process():
            await returns(database, COUNT, 300)

    billed = await database.value(BILLED)
    for key in range(KEYS):
        assert [n for n in billed if n % KEYS == key] == list(range(key, 300, KEYS))
    assert [len(await topics.read_to_end(name)) for name in (old, new)] == [150, 150]
    assert not await succeeds("audit")
    assert "150 verified" in await relay.succeeds("audit", "--since", since)

    await delete_topic(relay, topics, old, steps)


async def delete_topic(relay, topics, name, steps):
    """Delete an old topic, and end the alarm with the printed command."""
    (accept,) = re.findall(r"`(cdc recover .*?)`", steps)

    async def reports_the_loss():
        return name in (await relay.cdc("status"))[1]

    async def is_healthy():
        return (await relay.cdc("status"))[0] == 0

    async with relay.process() as process:
        await process.streaming()
        await topics.delete(name)
        await eventually(reports_the_loss, 90)
        await relay.follow(accept)
        await eventually(is_healthy, 60)
