"""A switchover behind one address that moves late."""

import asyncio

import pytest
from psycopg.conninfo import make_conninfo

from tests.servers.postgres_copies import promote
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

IS_READ = "SELECT active FROM pg_replication_slots WHERE slot_name = %s"


async def switch_over(pair):
    """Promote the standby, and let the old primary follow it."""
    old, new = pair.primary, pair.standby
    await pair.source.disconnect()
    await asyncio.to_thread(old.stop)
    await asyncio.to_thread(promote, new)
    old.put("standby.signal", "")
    old.set(
        primary_conninfo=f"host=127.0.0.1 port={new.port} user=postgres",
        hot_standby_feedback="on",
    )
    await asyncio.to_thread(old.start)


async def test_relays_follow_the_address_to_the_primary(pair_of, proxy):
    pair = await pair_of()
    shop, source = pair.shop, pair.source
    address = await proxy("127.0.0.1", pair.primary.port)
    shop.overrides |= {
        "CDC_POSTGRES__DSN": make_conninfo(
            pair.dsn_of(pair.primary), port=address.port
        ),
        "CDC_ALARMS__INTERVAL_S": "1",
    }
    async with shop.process() as relay:
        await relay.streaming(60)
        written = [await source.insert_event()]
        await pair.stored(written[-1])
        await pair.follow()
        await switch_over(pair)

        await relay.logged(90, event="alarm_raised", alarm="retained")
        written.append(await source.insert_event())
        await shop.has(*written, deadline_s=60)

        async with shop.process() as other:
            await other.standing_by(60)
            address.redirect(pair.standby.port)

            async def is_healthy():
                return (await shop.cdc("status"))[0] == 0

            await eventually(lambda: pair.ask(pair.standby, IS_READ, source.slot), 60)
            written.append(await source.insert_event())
            await shop.has(*written, deadline_s=60)
            await eventually(is_healthy, 90)
            assert not await pair.ask(pair.primary, IS_READ, source.slot)
    assert shop.ids() == written
