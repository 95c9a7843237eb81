"""The age of events that wait in the slot while the broker is down."""

import time

import pytest

from cdc.local import PortLease
from tests.integration.audit.stage import insert
from tests.relays.to_file import FileRelay
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

AGE = "walferry_oldest_unacked_seconds"


@pytest.fixture
def without_broker():
    with PortLease() as closed:
        yield {
            "CDC_SINK": "kafka",
            "CDC_KAFKA__BOOTSTRAP_SERVERS": f"127.0.0.1:{closed.port}",
            "CDC_ALARMS__INTERVAL_S": "0.2",
        }


COPIES = """
SELECT slot_name FROM pg_replication_slots
 WHERE temporary AND database = current_database()
"""


@pytest.mark.parametrize(("major", "plugin"), [("18", "pgoutput"), ("15", "wal2json")])
async def test_oldest_event_age_is_zero_until_an_event_is_committed(
    source_of, tmp_path, without_broker, major, plugin
):
    shop = FileRelay(source=await source_of(major, plugin), path=tmp_path / "events")
    source = shop.source
    assert (await shop.cdc("init", "--yes"))[0] == 0
    await shop.run_once()
    await source.execute("DELETE FROM outbox")
    await source.execute("CREATE TABLE other AS SELECT 1 AS n")
    written = await source.value("SELECT pg_current_wal_flush_lsn()::text")
    slot_at = await shop.slot_at()

    async def is_searched():
        # The position is NULL while the copy is being made.
        return await source.fetch(f"{COPIES} AND confirmed_flush_lsn >= %s", written)

    async with shop.process(**without_broker) as relay:
        await eventually(is_searched, 30)
        assert await relay.metric(AGE) == 0

        before_s = time.time()
        await insert(source, 2000)
        age_s = await eventually(lambda: relay.metric(AGE))

        assert 0 < age_s <= time.time() - before_s
        assert await source.fetch(COPIES) == []
    assert await shop.slot_at() == slot_at


async def test_oldest_event_age_includes_the_time_before_the_relay_started(
    shop, without_broker
):
    await insert(shop.source, 1)
    after_s = time.time()

    async with shop.process(**without_broker) as relay:
        await eventually(lambda: relay.metric(AGE), 30)
        waited_s = time.time() - after_s

        assert await relay.metric(AGE) >= waited_s
