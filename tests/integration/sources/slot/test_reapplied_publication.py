"""An operator applies a declared publication again, as CloudNativePG does."""

import pytest

from tests.relays.to_file import FileRelay
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

REAPPLY = "ALTER PUBLICATION walferry SET (publish = 'insert')"


@pytest.fixture
async def shop(source_of, tmp_path):
    relay = FileRelay(
        source=await source_of("18"),
        path=tmp_path / "events",
        overrides={"CDC_ON_SLOT_LOSS": "resnapshot"},
    )
    await relay.succeeds("init", "--yes")
    return relay


@pytest.mark.slow
async def test_relay_recovers_each_time(shop):
    """The second time, a row was written while inserts were not published."""
    source = shop.source
    async with shop.process() as relay:
        await relay.streaming(60)
        written = [await source.insert_event()]
        await shop.has(*written)

        await source.execute(REAPPLY)
        written.append(await source.insert_event())
        await shop.has(*written, deadline_s=90)
        await eventually(lambda: not shop.position().recovery.unfinished, 60)
        await relay.streaming(60)

        await source.execute(
            "ALTER PUBLICATION walferry SET (publish = '');"
            " INSERT INTO outbox (aggregatetype, aggregateid, type)"
            f" VALUES ('order', 'unseen', 'created'); {REAPPLY}"
        )
        last = await source.insert_event()
        await shop.has(last, deadline_s=90)
        await relay.streaming(60)
        assert await relay.stop() == 0

    unseen = await source.value(
        "SELECT id::text FROM outbox WHERE aggregateid = 'unseen'"
    )
    assert shop.ids() == [*written, unseen, last]
    assert not {"giving_up", "outage_left"} & {line["event"] for line in relay.log}


async def test_other_options_stop_the_relay(shop):
    await shop.run_once(1)
    await shop.source.execute(
        "ALTER PUBLICATION walferry SET (publish = 'insert, update')"
    )

    await shop.refuses()


async def test_slot_is_kept_if_the_application_deletes_its_rows(shop):
    await shop.run_once(1)
    await shop.source.execute(REAPPLY)
    deleted = await shop.source.insert_event()
    await shop.source.execute("DELETE FROM outbox")

    _reason, remedy = await shop.stops()

    await shop.follow(remedy)
    await shop.run_once(1)
    assert deleted in shop.ids()
