"""``CDC_SLOT__TAKEOVER`` is reported once it is no longer needed."""

import json

import pytest

from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres

TAKEOVER = {"CDC_SLOT__TAKEOVER": "true"}


async def start_warns(shop, **settings):
    async with shop.process(**settings) as relay:
        await relay.streaming(60)
        assert await relay.stop() == 0
    return any(
        line["event"] == "settings_warning" and "CDC_SLOT__TAKEOVER" in line["reason"]
        for line in relay.log
    )


async def check_warns(shop):
    results = json.loads(await shop.succeeds("check", "--json", **TAKEOVER))
    return any(result["name"] == "slot.takeover" for result in results)


async def test_only_the_start_that_takes_rows_over_is_silent(source_of, tmp_path):
    source = await source_of("18")
    shop = FileRelay(source=source, path=tmp_path / "events")
    await source.create_outbox()
    await source.insert_event()
    await source.advance_slot()
    assert not await start_warns(shop)

    assert not await check_warns(shop)
    assert not await start_warns(shop, **TAKEOVER)

    assert await check_warns(shop)
    assert await start_warns(shop, **TAKEOVER)


async def test_polling_relay_warns_too(source_of, tmp_path):
    shop = FileRelay(
        source=await source_of("18"),
        path=tmp_path / "events",
        overrides={"CDC_SOURCE": "polling"},
    )
    await shop.succeeds("init", "--yes")

    assert await start_warns(shop, **TAKEOVER)
