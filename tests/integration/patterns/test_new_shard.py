"""A new relay reports earlier rows only if its row filter selects some of them."""

import pytest

from tests.relays.harness import Relay
from tests.servers.postgres import OUTBOX
from tests.servers.receiver import Receiver
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize("earlier", ["ours", "theirs"])
async def test_only_its_own_earlier_rows_are_reported(source_of, earlier):
    database = await source_of("15", "pgoutput")
    await database.execute(OUTBOX)
    await database.execute(
        f"CREATE PUBLICATION {database.publication} FOR TABLE outbox"
        " WHERE (aggregateid = 'ours' AND length(type) % 1 = 0)"
        " WITH (publish = 'insert')"
    )
    await database.insert_event("order", earlier)

    async with Receiver().listening() as receiver:
        settings = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}
        relay = Relay(source=database, overrides=settings)
        printed = await relay.succeeds("init", "--yes")
        later = await database.insert_event("order", "ours")
        async with relay.process(CDC_SNAPSHOT="") as process:
            await eventually(lambda: later in receiver.ids, 60)
            assert await process.stop() == 0

    assert ("skips them" in printed) == (earlier == "ours")
    assert ("rows_not_in_stream" in process.stderr) == (earlier == "ours")
