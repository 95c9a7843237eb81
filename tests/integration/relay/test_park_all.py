"""``cdc parked park --all`` with many keys, most of which have not been tried yet."""

import json

import pytest

from tests.integration.relay.test_to_http import Shop
from tests.servers.receiver import Receiver
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

KEYS = 500


async def test_backlog_is_parked_with_progress_and_recover_mentions_it(source_of):
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    async with Receiver().listening() as receiver:
        shop = Shop(source=source, receiver=receiver)
        shop.responds(lambda _: 503)
        await shop.succeeds("init")
        async with shop.process() as relay:
            await relay.streaming()
            await shop.commit(KEYS, keys=KEYS)

            async def all_wait():
                return f"{KEYS} keys waiting" in str((await relay.status())["troubles"])

            await eventually(all_wait, 60)

            code, out, err = await shop.cdc("parked", "park", "--all", "--yes")

            assert code == 0, out + err
            assert "parked so far" in err
            await relay.shows("walferry_parked_events", KEYS)

    plan = json.loads(await shop.succeeds("recover", "--dry-run", "--json"))
    assert (plan["steps"], plan["parked_events"]) == ([], KEYS)
    assert f"{KEYS} events are parked" in await shop.succeeds("recover", "--dry-run")
